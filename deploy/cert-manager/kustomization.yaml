# Takes the members' certificates from cert-manager: docs/reference/certificates.md
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [certificates.yaml]
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: copycat
      spec:
        template:
          spec:
            containers:
              - name: copycat
                env:
                  - name: COPYCAT_ID # it must stay before the variable that refers to it
                  - {name: COPYCAT_TLS, value: /tls/$(COPYCAT_ID)}
                volumeMounts:
                  - mountPath: /tls
                    $patch: delete
                  - {name: tls-0, mountPath: /tls/copycat-0, readOnly: true}
                  - {name: tls-1, mountPath: /tls/copycat-1, readOnly: true}
                  - {name: tls-2, mountPath: /tls/copycat-2, readOnly: true}
            volumes:
              - name: tls
                $patch: delete
              - {name: tls-0, secret: {secretName: copycat-0-tls, defaultMode: 0440}}
              - {name: tls-1, secret: {secretName: copycat-1-tls, defaultMode: 0440}}
              - {name: tls-2, secret: {secretName: copycat-2-tls, defaultMode: 0440}}
