# The Service for clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  selector: { app.kubernetes.io/name: gramme, app.kubernetes.io/instance: {{ .Release.Name }} }
  ports:
    - { name: http, port: 8098, targetPort: http }
    - { name: redis, port: 6379, targetPort: redis }
---
# The headless Service for traffic between nodes, which must resolve each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: gramme, app.kubernetes.io/instance: {{ .Release.Name }} }
  ports:
    - { name: http, port: 8098, targetPort: http }
    - { name: quic, port: 7098, targetPort: quic, protocol: UDP }
{{- if and .Values.site.domain .Values.site.loadBalancers }}
{{- range until (int .Values.nodes) }}
{{- $pod := printf "%s-%d" $.Release.Name . }}
---
# The Service through which the nodes of other sites reach one pod.
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  {{- $name := dict "external-dns.alpha.kubernetes.io/hostname" (printf "%s.%s" $pod $.Values.site.domain) }}
  annotations: {{- merge $name $.Values.site.annotations | toYaml | nindent 4 }}
spec:
  type: LoadBalancer
  publishNotReadyAddresses: true
  selector: { statefulset.kubernetes.io/pod-name: {{ $pod }} }
  ports:
    - { name: quic, port: 7098, targetPort: quic, protocol: UDP }
{{- end }}
{{- end }}
