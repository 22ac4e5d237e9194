# The Deployment that consumer-scaler.yaml scales. It has no `replicas`, because KEDA sets them.
# See docs/how-to/scale-consumers.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
spec:
  selector:
    matchLabels:
      app: billing
  template:
    metadata:
      labels:
        app: billing
    spec:
      terminationGracePeriodSeconds: 30  # Longer than the worker's --shutdown-timeout.
      containers:
        - name: worker
          image: billing  # Your image, with the client and billing.py.
          command: [scalable-topics, worker, public/default/orders, "billing:charge", -s, billing]
          env:
            - name: SCALABLE_URL
              value: http://scalable-topics:8080
            - name: SCALABLE_TOKEN
              valueFrom:
                secretKeyRef:
                  name: scalable-topics
                  key: token
