# LEVELLER's controller, and an agent on every node. It needs Kubernetes 1.30 or newer, for appArmorProfile. First:
#   kubectl create secret generic leveller --from-file=secret=<(openssl rand -hex 32)
apiVersion: v1
kind: Service
metadata:
  name: leveller
spec:
  selector:
    app: leveller-controller
  ports:
    - {name: agents, port: 7400}
    - {name: metrics, port: 9740}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: leveller-controller
spec:
  replicas: 1
  strategy:
    type: Recreate # two controllers would each rank a part of the jobs
  selector:
    matchLabels:
      app: leveller-controller
  template:
    metadata:
      labels:
        app: leveller-controller
    spec:
      automountServiceAccountToken: false
      containers:
        - name: controller
          image: theseus:0.2.0
          command: [leveller, controller]
          args: ["--listen=0.0.0.0:7400", --metrics-address=0.0.0.0, --metrics-port=9740]
          env:
            - name: LEVELLER_SECRET
              valueFrom:
                secretKeyRef: {name: leveller, key: secret}
          ports:
            - {name: agents, containerPort: 7400}
            - {name: metrics, containerPort: 9740}
          readinessProbe:
            httpGet: {path: /metrics, port: metrics}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: leveller-agent
spec:
  selector:
    matchLabels:
      app: leveller-agent
  template:
    metadata:
      labels:
        app: leveller-agent
    spec:
      automountServiceAccountToken: false
      # The agent finds jobs among the node's processes, and marks the packets of its network namespace.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      containers:
        - name: agent
          image: theseus:0.2.0
          command: [leveller, agent]
          args: ["--controller=leveller:7400", --host=$(NODE_NAME)]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: LEVELLER_SECRET
              valueFrom:
                secretKeyRef: {name: leveller, key: secret}
          securityContext:
            runAsUser: 0 # a job accepts only an agent of root or of its own user
            appArmorProfile: {type: Unconfined} # the default hides processes outside containers
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # To mark packets, to probe paths, and the last two to read other users' processes and logs.
              add: [NET_ADMIN, NET_RAW, SYS_PTRACE, DAC_READ_SEARCH]
