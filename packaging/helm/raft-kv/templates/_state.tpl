{{/*
What an upgrade finds, if it needs special care:

- `unformed`: the installation has failed, and no node is ready.
- `no-quorum`: too few pods are ready. Such a cluster has nothing to lose by a rollout.
- `pod-down`: the rollout would cost the quorum, because of a pod that may return by itself.
- `broken-pod`: the same, but that pod crashes or cannot start, or the previous upgrade has waited
  for it in vain. So it may need the new settings.

Otherwise this is empty.
*/}}
{{- define "raft-kv.state" -}}
{{- /* All templates must get the same result, even if a pod changes meanwhile. */}}
{{- if not (hasKey . "raftKvState") }}
  {{- $_ := set . "raftKvState" (include "raft-kv.lookUpState" .) }}
{{- end }}
{{- .raftKvState }}
{{- end }}

{{- define "raft-kv.lookUpState" -}}
{{- if .Release.IsUpgrade }}
  {{- $name := include "raft-kv.fullname" . }}
  {{- $count := include "raft-kv.currentVoters" . | splitList "," | len | min .Values.replicas }}

  {{- /*
  A rollout begins with the highest number, and waits for each pod. So it repairs the pods above the
  highest ready pod first, and only those below it are missing when it restarts a ready pod.
  */}}
  {{- $ready := 0 }}
  {{- $missing := 0 }}
  {{- $isBroken := false }}
  {{- range $id := untilStep (int $count) 0 -1 }}
    {{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $id) }}
    {{- if include "raft-kv.isReady" $pod }}
      {{- $ready = add1 $ready }}
    {{- else if $ready }}
      {{- $missing = add1 $missing }}
      {{- $isBroken = or $isBroken (include "raft-kv.isBroken" $pod) }}
    {{- end }}
  {{- end }}

  {{- $quorum := div $count 2 | add1 }}
  {{- if and (not $ready) (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-bootstrap" $name)) }}
    {{- "unformed" }}
  {{- else if lt $ready $quorum }}
    {{- "no-quorum" }}
  {{- else if and (le (sub $count $missing) $quorum) .Values.requireHealthy (not .Values.maintenance) }}
    {{- $job := lookup "batch/v1" "Job" .Release.Namespace (printf "%s-health" $name) }}
    {{- $hasWaited := and $job (not (dig "status" "succeeded" 0 $job)) }}
    {{- if or $isBroken $hasWaited }}broken-pod{{ else }}pod-down{{ end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Not empty if the pod has a ready node. In maintenance mode, a pod has no node and no probes. */}}
{{- define "raft-kv.isReady" -}}
{{- range dig "status" "conditions" list . }}
  {{- if and (eq .type "Ready") (eq .status "True") (not $.metadata.deletionTimestamp) }}
    {{- range $.spec.containers }}
      {{- if and (eq .name "raft-kv") .readinessProbe }}true{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Not empty if the pod has crashed, reports an error, or has not started within a minute. */}}
{{- define "raft-kv.isBroken" -}}
{{- if and . (not .metadata.deletionTimestamp) }}
  {{- range .status.containerStatuses }}
    {{- $hasError := dig "waiting" "reason" "" .state | regexMatch "Err|BackOff|Invalid" }}
    {{- if or .state.terminated $hasError }}true{{ end }}
  {{- end }}
  {{- $created := toDate "2006-01-02T15:04:05Z07:00" .metadata.creationTimestamp }}
  {{- if and (eq .status.phase "Pending") (now.After (dateModify "1m" $created)) }}true{{ end }}
{{- end }}
{{- end }}
