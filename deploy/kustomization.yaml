# The base of your own kustomization: docs/how-to/run-in-kubernetes.md
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [kubernetes.yaml]
