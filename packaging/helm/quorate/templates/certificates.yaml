{{- if and .Values.tls.requireClientCertificates (not (and .Values.tls.enabled (or .Values.tls.serverSecret .Values.tls.issuerRef))) }}
{{- fail "tls.requireClientCertificates needs an authority that can issue them: enable TLS, and set tls.serverSecret or tls.issuerRef" }}
{{- end }}

{{- $name := include "quorate.name" . }}
{{- $domain := include "quorate.peerDomain" . }}
{{- $pods := printf "*.%s" $domain }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $server := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.cluster.domain) $pods "localhost" }}

{{- range $kind, $hosts := dict "server" (concat $server .Values.tls.extraNames) "peer" (list $domain $pods) }}
{{- if and $.Values.tls.enabled (not (get $.Values.tls (printf "%sSecret" $kind))) }}
{{- $secret := printf "%s-%s-tls" $name $kind }}
{{- if $.Values.tls.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}
  {{- include "quorate.metadata" $ | nindent 2 }}
spec:
  secretName: {{ $secret }}
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  dnsNames: {{ toJson $hosts }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA}
{{- else }}
{{- $authority := genCA (printf "%s-%s-ca" $name $kind) 3650 }}
{{- $issued := genSignedCert $name nil $hosts 3650 $authority }}
{{- $data := dict "ca.crt" (b64enc $authority.Cert) "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) }}
{{- include "quorate.generatedSecret" (dict "top" $ "name" $secret "data" $data) }}
{{- end }}
{{- end }}
{{- end }}
