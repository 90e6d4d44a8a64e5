apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: { app.kubernetes.io/name: gramme, app.kubernetes.io/instance: {{ .Release.Name }} }
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.nodes }}
  # Start all pods together, because a node may need the others to become ready.
  podManagementPolicy: Parallel
  # A rolling update would stop a pod while another is down. See "Upgrade or change settings" in docs/containers.md.
  updateStrategy:
    type: OnDelete
    # Removes the default from a StatefulSet that had rolling updates.
    rollingUpdate: null
  selector:
    matchLabels: { app.kubernetes.io/name: gramme, app.kubernetes.io/instance: {{ .Release.Name }} }
  template:
    metadata:
      labels: { app.kubernetes.io/name: gramme, app.kubernetes.io/instance: {{ .Release.Name }} }
    spec:
      terminationGracePeriodSeconds: 120
      # Keep the node from running as PID 1, so that it receives signals during startup.
      shareProcessNamespace: true
      # Service link variables could be mistaken for GRAMME_* settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # The default policy makes the keys group-writable on restart, and the node then rejects them.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app.kubernetes.io/name: gramme, app.kubernetes.io/instance: {{ .Release.Name }} }
      containers:
        - name: gramme
          image: {{ required "set the value `image` to the Gramme image in your registry" .Values.image | quote }}
          env:
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: GRAMME_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: GRAMME_ADVERTISE_ADDR
              value: $(GRAMME_NAME).{{ .Release.Name }}-nodes.$(NAMESPACE).svc:7098
                {{- with .Values.site.domain }} $(GRAMME_NAME).{{ . }}:7098{{ end }}
            - name: GRAMME_HTTP_ALLOWED_HOSTS
              value: {{ .Release.Name }} {{ .Release.Name }}.$(NAMESPACE) {{ .Release.Name }}.$(NAMESPACE).svc
                {{ .Release.Name }}.$(NAMESPACE).svc.cluster.local
            {{- if .Values.tls.secretName }}
            - { name: GRAMME_TLS_CERT_FILE, value: /tls/tls.crt }
            - { name: GRAMME_TLS_KEY_FILE, value: /tls/tls.key }
            {{- end }}
            {{- range $name, $value := .Values.settings }}
            - { name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
            {{- end }}
          ports:
            - { name: http, containerPort: 8098 }
            - { name: redis, containerPort: 6379 }
            - { name: quic, containerPort: 7098, protocol: UDP }
          # Keep serving until the pod has been removed from the Service endpoints.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          readinessProbe:
            httpGet: { path: /readyz, port: http, scheme: HTTPS }
            periodSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: join, mountPath: /join, readOnly: true }
            {{- if .Values.tls.secretName }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
      volumes:
        {{- with .Values.tls.secretName }}
        - name: tls
          # Mode 0440. The node rejects a key with the default mode, which lets all users read it.
          secret: { secretName: {{ . | quote }}, defaultMode: 288 }
        {{- end }}
        # The Secret exists only while nodes are being added. A node that has joined restarts without it.
        - name: join
          secret: { secretName: {{ .Release.Name }}-join, optional: true }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size }} } }
