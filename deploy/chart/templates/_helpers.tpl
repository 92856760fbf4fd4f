{{/* The labels of a component. The argument is a list: the root, and the component's name. */}}
{{- define "raftkv.labels" -}}
{app.kubernetes.io/name: raftkv, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{/* The number of members: the requested one, else the current one, else 3. */}}
{{- define "raftkv.replicas" -}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name -}}
{{- .Values.members | default (dig "spec" "replicas" 3 $current) | int -}}
{{- end }}

{{/* The domain in which each member has a name. */}}
{{- define "raftkv.peers" -}}
{{ .Release.Name }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The URL of the Service for clients. */}}
{{- define "raftkv.url" -}}
https://{{ .Release.Name }}.{{ .Release.Namespace }}.svc:8000
{{- end }}

{{/* All names of the members, separated by commas. */}}
{{- define "raftkv.hosts" -}}
{{- $service := printf "%s.%s" .Release.Name .Release.Namespace -}}
{{- $members := printf "*.%s" (include "raftkv.peers" .) -}}
{{- $domain := .Values.clusterDomain -}}
{{- $hosts := list .Release.Name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service $domain) -}}
{{- concat $hosts (list $members (printf "%s.%s" $members $domain)) .Values.tls.hosts | join "," -}}
{{- end }}

{{/* A short name for the restore values. It is empty if there is nothing to restore. */}}
{{- define "raftkv.restore" -}}
{{- if .Values.restore.from }}{{ toJson .Values.restore | sha256sum | trunc 16 }}{{ end -}}
{{- end }}

{{/* The short name of the latest restore that was applied, if Helm can see the cluster. */}}
{{- define "raftkv.lastRestore" -}}
{{- lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "metadata" "annotations" "raftkv/restore" "" -}}
{{- end }}

{{- define "raftkv.restoreEnv" -}}
- {name: RAFTKV_RESTORE_FROM, value: {{ .Values.restore.from | quote }}}
- {name: RAFTKV_RESTORE_AT, value: {{ .Values.restore.at | quote }}}
- {name: RAFTKV_RESTORE_NAME, value: {{ .Values.restore.name | quote }}}
{{- end }}

{{/* The variables with which commands run as the administrator. */}}
{{- define "raftkv.clientEnv" -}}
- {name: RAFTKV_CA, value: /tls/ca.crt}
- {name: RAFTKV_CERT, value: /tls/tls.crt}
- {name: RAFTKV_CERT_KEY, value: /tls/tls.key}
- {name: RAFTKV_TOKEN_FILE, value: /root-token/root.token}
{{- end }}

{{/* Common pod settings. */}}
{{- define "raftkv.pod" -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* Common container settings. Their pods need the volume "data", and those of the secrets. */}}
{{- define "raftkv.container" -}}
image: {{ .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: tls, mountPath: /tls, readOnly: true}
  - {name: root-token, mountPath: /root-token, readOnly: true}
{{- end }}

{{/* The volumes of the secrets. The argument is a list: the root, and whether the secrets may be missing. */}}
{{- define "raftkv.secrets" -}}
- name: tls
  secret: {secretName: {{ (first .).Release.Name }}-tls, defaultMode: 0440, optional: {{ last . }}}
- name: root-token
  secret: {secretName: {{ (first .).Release.Name }}-root-token, defaultMode: 0440, optional: {{ last . }}}
{{- end }}

{{- define "raftkv.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.class }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests: {storage: {{ .Values.storage.size | quote }}}
{{- end }}
