{{- /* Checks a new restore before any member stops. A Job can't read a file on the members' disks. */}}
{{- if and .Values.restore.from (ne (include "raftkv.restore" .) (include "raftkv.lastRestore" .)) }}
{{- if contains "://" .Values.restore.from }}
{{- $labels := include "raftkv.labels" (list . "hook") -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-verify
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      automountServiceAccountToken: false
      containers:
        - name: raftkv
          {{- include "raftkv.container" . | nindent 10 }}
          args: [kubernetes, verify-backup]
          {{- with .Values.s3Secret }}
          # A missing Secret must fail the check, instead of keeping the pod pending.
          envFrom:
            - secretRef: {name: {{ . | quote }}, optional: true}
          {{- end }}
          env:
            - {name: RAFTKV_ENDPOINTS, value: {{ include "raftkv.url" . | quote }}}
            - {name: TMPDIR, value: /data}
            {{- include "raftkv.clientEnv" . | nindent 12 }}
            {{- include "raftkv.restoreEnv" . | nindent 12 }}
          # The check loads the whole store, so it may need as much memory as a member.
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {{ toJson (.Values.resources.limits | default dict) }}
      volumes:
        {{- include "raftkv.secrets" (list . true) | nindent 8 }}
        - name: data
          ephemeral:
            volumeClaimTemplate:
              metadata:
                labels: {{ $labels }}
              spec:
                {{- include "raftkv.claim" . | nindent 16 }}
{{- else if and .Values.restore.at (ne .Values.restore.at "latest") }}
{{- fail "restore.at is set, perhaps by an earlier restore, but a backup file has only one point in time. Nothing was changed. Add --set restore.at=" }}
{{- end }}
{{- end }}
