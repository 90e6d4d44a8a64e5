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
