{{- if .Values.backup.url }}
{{- if eq (trimSuffix "/" .Values.backup.url) (trimSuffix "/" .Values.restore.from) }}
{{- fail "backup.url is the same as restore.from, but a restored cluster needs a new path for its backup. Set backup.url to one. Nothing was changed" }}
{{- end }}
{{- $labels := include "raftkv.labels" (list . "backup") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{ $labels }}
spec:
  # During an update, the old pod runs until the new one is ready. Both may write to the same path.
  replicas: 1
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      {{- if .Values.restore.from }}
      # A path belongs to the first cluster that is backed up there, which must not be the one that is replaced.
      initContainers:
        - name: wait-for-restore
          {{- include "raftkv.container" . | nindent 10 }}
          args: [kubernetes, wait-for-restore]
          env:
            - {name: RAFTKV_ENDPOINTS, value: {{ include "raftkv.url" . | quote }}}
            {{- include "raftkv.clientEnv" . | nindent 12 }}
            {{- include "raftkv.restoreEnv" . | nindent 12 }}
          resources: {{ toJson .Values.backup.resources }}
      {{- end }}
      containers:
        - name: backup
          {{- include "raftkv.container" . | nindent 10 }}
          args: [backup, --follow, {{ .Values.backup.url | quote }}]
          {{- with .Values.s3Secret }}
          envFrom:
            - secretRef: {name: {{ . | quote }}}
          {{- end }}
          env:
            - {name: RAFTKV_ENDPOINTS, value: {{ include "raftkv.url" . | quote }}}
            {{- with .Values.backup.retain }}
            - {name: RAFTKV_RETAIN, value: {{ . | quote }}}
            {{- end }}
            - {name: RAFTKV_METRICS_LISTEN, value: "[::]:9180"}
            - {name: TMPDIR, value: /data}
            {{- include "raftkv.clientEnv" . | nindent 12 }}
          ports:
            - {name: metrics, containerPort: 9180}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
            periodSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.backup.resources }}
      volumes:
        {{- include "raftkv.secrets" (list . false) | nindent 8 }}
        - name: data
          ephemeral:
            volumeClaimTemplate:
              metadata:
                labels: {{ $labels }}
              spec:
                {{- include "raftkv.claim" . | nindent 16 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{ $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - {name: metrics, port: 9180}
{{- end }}
