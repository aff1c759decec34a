# Set-up: docs/operations/kubernetes.md
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: tocsin
# Add shards.yaml when you add shards.
resources: [nodes.yaml, worker.yaml]
images:
  # Set these to the image that you built from deploy/Dockerfile and pushed.
  - {name: tocsin, newName: tocsin, newTag: local}
