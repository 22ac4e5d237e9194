# Scales the Deployment `billing` to the suggested consumer count of its subscription.
# See docs/how-to/scale-consumers.md.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: scalable-topics
spec:
  secretTargetRef:
    - parameter: token
      name: scalable-topics  # Holds a token. The scaler needs lookup on the topic, and the worker consume.
      key: token
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing
spec:
  scaleTargetRef:
    name: billing
  # The subscription's settings minConsumers and maxConsumers limit the suggestion. It is 0 only for a
  # standby, and for an idle subscription with minConsumers 0.
  minReplicaCount: 0
  maxReplicaCount: 100
  pollingInterval: 5  # How soon the first pod starts.
  cooldownPeriod: 120  # When the last pod stops.
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleUp:
          stabilizationWindowSeconds: 0
          policies:  # By default, Kubernetes would only double the pods, or add four.
            - type: Pods
              value: 100
              periodSeconds: 15
        scaleDown:
          stabilizationWindowSeconds: 120
  triggers:
    - type: metrics-api
      metricType: AverageValue
      metadata:
        # KEDA calls this from its own namespace, so the host must include the service's namespace.
        url: http://scalable-topics.default.svc:8080/admin/v2/scalable/public/default/orders/stats/summary
        valueLocation: 'subscriptions.#(name=="billing").suggestedConsumers'
        targetValue: "1"  # Consumers per pod.
        authMode: bearer
      authenticationRef:
        name: scalable-topics
