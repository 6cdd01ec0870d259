{{- if (.Values.serviceAccount).create }}
{{- $annotations := .Values.serviceAccount.annotations }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "trypact.serviceAccount" . | quote }}
  labels: {{- include "trypact.labels" . | nindent 4 }}
  {{- with $annotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
# The migration runs before Helm creates the account above. That account cannot be a hook, because
# each upgrade would replace it, and so invalidate the tokens of the running pods.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "trypact.migrationServiceAccount" . | quote }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- with $annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
