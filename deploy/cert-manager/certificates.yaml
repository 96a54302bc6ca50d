# A CA for this cluster only, and one certificate for each member.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: copycat-self-signed}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: copycat-ca}
spec:
  isCA: true
  commonName: copycat-ca
  secretName: copycat-ca
  duration: 87600h # ten years
  # With a new key, renewed members and the other members would refuse each other.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: copycat-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: copycat}
spec: {ca: {secretName: copycat-ca}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: copycat-0}
spec:
  commonName: copycat-0.copycat
  secretName: copycat-0-tls
  uris: ["copycat:member/copycat-0"]
  dnsNames: [copycat-0.copycat]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: copycat}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: copycat-1}
spec:
  commonName: copycat-1.copycat
  secretName: copycat-1-tls
  uris: ["copycat:member/copycat-1"]
  dnsNames: [copycat-1.copycat]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: copycat}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: copycat-2}
spec:
  commonName: copycat-2.copycat
  secretName: copycat-2-tls
  uris: ["copycat:member/copycat-2"]
  dnsNames: [copycat-2.copycat]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: copycat}
