# Helm replaces the coordinators only after this Job has succeeded. A failed Job stays, for its log.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-migrate
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      # Not the labels of the coordinators, which the Service selects.
      labels:
        app.kubernetes.io/name: trypact-migrate
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
    spec:
      {{- include "trypact.pod" . | nindent 6 }}
      {{- with include "trypact.migrationServiceAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: migrate
          {{- include "trypact.container" . | nindent 10 }}
          args: [journal, migrate]
          env: {{- include "trypact.env" . | nindent 12 }}
          volumeMounts: {{- include "trypact.journalMount" . | nindent 12 }}
      volumes: {{- include "trypact.journalVolume" . | nindent 8 }}
