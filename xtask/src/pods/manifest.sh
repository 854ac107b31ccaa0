#!/usr/bin/env bash
# Prints docs/kubernetes.yml. After a change of the chart, run:
#
#   xtask/src/pods/manifest.sh > docs/kubernetes.yml
set -euo pipefail
cd "$(dirname "$0")/../../.."

echo "# Three nodes in Kubernetes 1.28 or newer. docs/operations/containers.md explains this file."
echo "# It is generated from the Helm chart in packaging/helm by xtask/src/pods/manifest.sh."
# Helm does not manage these objects, so they do not get its labels.
helm template raft-kv packaging/helm/raft-kv --kube-version 1.34.0 --set bootstrap=true |
  grep -v -e '^# Source:' -e '^$' -e helm.sh/chart: -e app.kubernetes.io/managed-by:
