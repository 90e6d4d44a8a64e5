{{- if .Values.backup.location }}
{{- if not (hasPrefix "s3://" .Values.backup.location) }}
{{- fail "the value `backup.location` must start with s3://, because the backup's pod has no persistent volume" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: { app.kubernetes.io/name: gramme-backup, app.kubernetes.io/instance: {{ .Release.Name }} }
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          # The name differs from that of the nodes, so that the Services and the disruption budget ignore this pod.
          labels: { app.kubernetes.io/name: gramme-backup, app.kubernetes.io/instance: {{ .Release.Name }} }
        spec:
          restartPolicy: Never
          {{- with .Values.backup.serviceAccountName }}
          serviceAccountName: {{ . | quote }}
          {{- end }}
          # Keep the command from running as PID 1, so that it receives signals.
          shareProcessNamespace: true
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: {{ .Values.image | quote }}
              args: {{ concat (list "backup" .Values.backup.location) (ternary (list "--create") (list) (eq (toString .Values.backup.create) "true")) .Values.backup.options | toStrings | toJson }}
              env:
                - { name: GRAMME_ENDPOINT, value: "{{ .Release.Name }}:8098" }
                - { name: GRAMME_CACERT, value: /ca/ca.pem }
              envFrom:
                - secretRef: { name: {{ .Release.Name }}-backup }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              resources: {{- toYaml .Values.backup.resources | nindent 16 }}
              volumeMounts:
                - { name: ca, mountPath: /ca, readOnly: true }
          volumes:
            - name: ca
              configMap: { name: {{ .Release.Name }}-backup }
{{- end }}
