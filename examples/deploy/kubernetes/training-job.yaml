# A training job with one pod on each of two nodes. First:
#   kubectl create secret generic train --from-file=join-secret=<(openssl rand -hex 32)
apiVersion: v1
kind: Service
metadata:
  name: train
spec:
  clusterIP: None # gives the first pod the name train-0.train
  publishNotReadyAddresses: true
  selector:
    job-name: train
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: theseus-records
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 4Gi # Theseus removes old records beyond 2 GiB; the rest is for the logs
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  completions: 2 # the same as parallelism and --nnodes
  parallelism: 2
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      subdomain: train
      # The ranks see the node's NICs under their own names, and LEVELLER's agent sees the ranks.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  job-name: train
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsUser: 1000
        fsGroup: 1000
      containers:
        - name: train
          image: theseus:0.2.0
          command: [bash, -c]
          args:
            - |
              # LEVELLER counts iterations in a file; it cannot read the container's output.
              exec > >(tee "$THESEUS_RECORD_DIR/train-$JOB_COMPLETION_INDEX.log")
              theseus run --replace-gloo -- torchrun --nnodes 2 --nproc-per-node auto \
                --node-rank "$JOB_COMPLETION_INDEX" --master-addr train-0.train --master-port 29500 \
                train.py --steps 1000 &
              trap 'kill $!; wait $!' TERM
              wait $!
              status=$?
              sleep 3 # the agent finishes the record, and would end with the container
              exit $status
          env:
            - name: THESEUS_JOB_ID
              value: train
            - name: THESEUS_JOIN_SECRET
              valueFrom:
                secretKeyRef: {name: train, key: join-secret}
            - name: THESEUS_RECORD_DIR
              value: /records
            - name: THESEUS_METRICS_PORT
              value: "9741"
            - name: THESEUS_METRICS_ADDRESS
              value: 0.0.0.0
          ports:
            # On the node's network, this also keeps a second such job off the node.
            - {name: metrics, containerPort: 9741}
          resources:
            limits:
              nvidia.com/gpu: 8
          volumeMounts:
            - {name: records, mountPath: /records}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - name: records
          persistentVolumeClaim: {claimName: theseus-records}
        - name: shared-memory # for NVIDIA's NCCL and PyTorch's data loaders
          emptyDir: {medium: Memory}
