#!/bin/bash
# Unchanged programs under `leveller run` are marked on Soft-RoCE, with a real controller and agent.
# Runs in the guest, from the project's root:
#   RXE_VM_CLOCK=0 tests/rdma/rxe-vm 'tests/rdma/rxe-topology 2 2 && tests/rdma/leveller.sh'
# The hosts share a network namespace, so one agent serves both. A job that is alone has the top level, and
# so the last class of the site's table, DSCP 46.
set -euo pipefail
leveller=("${PYTHON:-.venv/bin/python}" -m leveller)

fail() { echo "leveller.sh: $*" >&2; exit 1; }
at_switch() { ip netns exec switch nft "$@"; }

# expect_marks PROGRAM ARGUMENT...: runs a server and a client; both must end well, and the client's packets be marked.
expect_marks() {
  local server marked
  at_switch reset counter netdev marks top >/dev/null
  timeout 120 "$@" -d rxe1_0 >"$logs/server" 2>&1 &
  server=$!
  until ss -Hltn 'sport = 18515' | grep -q .; do
    kill -0 $server 2>/dev/null || fail "$*: the server ended: $(tail -n 5 "$logs/server")"
    sleep 0.1
  done
  timeout 120 "$@" -d rxe0_0 10.0.0.2 >"$logs/client" 2>&1 || fail "$*: the client failed: $(tail -n 5 "$logs/client")"
  wait $server || fail "$*: the server failed: $(tail -n 5 "$logs/server")"
  marked=$(at_switch list counter netdev marks top | awk '$1 == "packets" { print $2 }')
  [ "$marked" -gt 0 ] || fail "$*: no packet had DSCP 46"
  echo "$*: $marked packets with DSCP 46"
}

# The job. Python starts slowly here, so one `leveller run` starts all programs.
if [ "${1:-}" = job ]; then
  logs=$2
  expect_marks ib_write_bw -x 1 -F -D 4 -t 8         # its server stays in RTR
  expect_marks ibv_rc_pingpong -g 1 -N -c -e -n 5000 # posts by ibv_wr_*, and checks the data
  exit
fi

logs=$(mktemp -d)
started=()
trap 'status=$?; kill "${started[@]}" 2>/dev/null; [ $status = 0 ] || tail -n 20 "$logs"/*.log; rm -rf "$logs"' EXIT
at_switch -f - <<'RULES'
table netdev marks {
  counter top {}
  chain from_host0 {
    type filter hook ingress device p0n0 priority 0
    udp dport 4791 ip dscp 46 counter name top
  }
}
RULES

LEVELLER_SECRET=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
export LEVELLER_SECRET THESEUS_IB_CLASSES=104,184
"${leveller[@]}" controller --listen 127.0.0.1:7400 --period 0.2 --no-profile >"$logs/controller.log" 2>&1 &
started+=($!)
"${leveller[@]}" agent --controller 127.0.0.1:7400 --no-probe --scan 0.25 >"$logs/agent.log" 2>&1 &
started+=($!)
until ss -Htn state established 'sport = 7400' | grep -q .; do
  for each in "${started[@]}"; do kill -0 "$each" 2>/dev/null || fail "the controller or the agent ended"; done
  [ $SECONDS -lt 300 ] || fail "the agent did not reach the controller"
  sleep 0.5
done
"${leveller[@]}" run --job perftest -- "$0" job "$logs"
