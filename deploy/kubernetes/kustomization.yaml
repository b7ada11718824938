# A three-server cluster with mTLS, without Helm. See docs/reference/helm.md#without-helm for installation.
resources:
  - network.yaml
  - servers.yaml
images:
  - name: raftlock
    # Replace with the image in your registry.
    newName: registry.example.com/raftlock
    newTag: 0.4.0
