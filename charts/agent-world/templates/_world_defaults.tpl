{{/* The value worldDefaults as JSON for the operator, or nothing if it is empty. It fails for a value that the API
     server would reject in the objects of every World. The schema checks the types, but cannot name a remedy. */}}
{{- define "agent-world.worldDefaults" -}}
{{- $set := dict }}
{{- range $name, $value := .Values.worldDefaults }}
{{- if or $value (and (eq $name "networkPolicyPeers") (kindIs "slice" $value)) }}{{ $_ := set $set $name $value }}{{ end }}
{{- end }}
{{- include "agent-world.checkMetadata" $set }}
{{- include "agent-world.checkLabels" (dict "path" "nodeSelector" "labels" $set.nodeSelector) }}
{{- include "agent-world.checkResources" (default dict $set.resources) }}
{{- range $index, $toleration := $set.tolerations }}
{{- include "agent-world.checkToleration" (dict "path" (printf "tolerations[%d]" $index) "toleration" $toleration) }}
{{- end }}
{{- range $index, $peer := $set.networkPolicyPeers }}
{{- include "agent-world.checkPeer" (dict "path" (printf "networkPolicyPeers[%d]" $index) "peer" $peer) }}
{{- end }}
{{- /* Kubernetes would expand $(NAME) and $$ in the value of a variable. */}}
{{- with $set }}{{ toJson . | replace "$" "\\u0024" }}{{ end }}
{{- end }}

{{- define "agent-world.checkMetadata" -}}
{{- include "agent-world.checkLabels" (dict "path" "labels" "labels" .labels) }}
{{- range $key, $_ := .labels }}
{{- if regexMatch "^(agentworld\\.dev/|app\\.kubernetes\\.io/|pod-template-hash$)" $key }}
{{- fail (printf "worldDefaults.labels: %q is reserved, because the operator or Kubernetes selects objects by it. Use another key" $key) }}
{{- end }}
{{- end }}
{{- range $key, $value := .annotations }}
{{- include "agent-world.checkKey" (dict "path" "annotations" "key" $key) }}
{{- if hasPrefix "agentworld.dev/" $key }}
{{- fail (printf "worldDefaults.annotations: %q is reserved for the operator. Use another prefix" $key) }}
{{- end }}
{{- if gt (len $value) 4096 }}
{{- fail (printf "worldDefaults.annotations: the value of %q is too long. Use at most 4096 bytes" $key) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes (dict "path" ... "key" ...). */}}
{{- define "agent-world.checkKey" -}}
{{- $part := "[a-z0-9]([-a-z0-9]*[a-z0-9])?" }}
{{- $pattern := printf "^(%s(\\.%s)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$" $part $part }}
{{- if or (not (regexMatch $pattern .key)) (gt (len (first (splitList "/" .key))) 253) }}
{{- fail (printf "worldDefaults.%s: %q is not a valid key. Use up to 63 letters, digits, '-', '_' and '.', after an optional prefix such as example.com/" .path .key) }}
{{- end }}
{{- end }}

{{/* Takes (dict "path" ... "labels" ...). */}}
{{- define "agent-world.checkLabels" -}}
{{- range $key, $value := .labels }}
{{- include "agent-world.checkKey" (dict "path" $.path "key" $key) }}
{{- if not (regexMatch "^([A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?)?$" $value) }}
{{- fail (printf "worldDefaults.%s: %q is not a valid value of the label %s. Use up to 63 letters, digits, '-', '_' and '.', and start and end with a letter or digit" $.path $value $key) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "agent-world.checkResources" -}}
{{- range $bound, $amounts := . }}
{{- range $name, $amount := $amounts }}
{{- $number := include "agent-world.amount" $amount | float64 }}
{{- if or (lt $number 0.0) (and (eq $bound "limits") (eq $number 0.0)) }}
{{- fail (printf "worldDefaults.resources.%s.%s is %v. Use a positive amount, or remove it" $bound $name $amount) }}
{{- end }}
{{- if and (ne $name "cpu") (gt $number 0.0) (lt $number 1048576.0) }}
{{- fail (printf "worldDefaults.resources.%s.%s is %v, which is less than a megabyte. Use a unit such as Mi or Gi" $bound $name $amount) }}
{{- end }}
{{- $limit := get (default dict $.limits) $name }}
{{- if and $limit (gt $number (include "agent-world.amount" $limit | float64)) }}
{{- fail (printf "worldDefaults.resources.requests.%s is %v, which exceeds its limit of %v. Lower the request, or raise the limit" $name $amount $limit) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The number that a quantity such as 500m or 1Gi stands for. */}}
{{- define "agent-world.amount" -}}
{{- $units := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 }}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- mulf (trimSuffix $unit (toString .)) (get $units $unit) }}
{{- end }}

{{/* Takes (dict "path" ... "toleration" ...). */}}
{{- define "agent-world.checkToleration" -}}
{{- $exists := eq (default "" .toleration.operator) "Exists" }}
{{- if .toleration.key }}
{{- include "agent-world.checkLabels" (dict "path" .path "labels" (dict .toleration.key (default "" .toleration.value))) }}
{{- else if not $exists }}
{{- fail (printf "worldDefaults.%s has no key. Add one, or use the operator Exists to tolerate all taints" .path) }}
{{- end }}
{{- if and $exists .toleration.value }}
{{- fail (printf "worldDefaults.%s has a value and the operator Exists. Remove one of them" .path) }}
{{- end }}
{{- if and (hasKey .toleration "tolerationSeconds") (ne (default "" .toleration.effect) "NoExecute") }}
{{- fail (printf "worldDefaults.%s has tolerationSeconds. Remove them, or use the effect NoExecute" .path) }}
{{- end }}
{{- end }}

{{/* Takes (dict "path" ... "peer" ...). */}}
{{- define "agent-world.checkPeer" -}}
{{- if and (hasKey .peer "ipBlock") (gt (len .peer) 1) }}
{{- fail (printf "worldDefaults.%s has both an ipBlock and a selector. Make them two peers" .path) }}
{{- end }}
{{- with .peer.ipBlock }}
{{- $byte := "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])" }}
{{- $pattern := printf "^((%s\\.){3}%s/(3[0-2]|[12]?[0-9])|([0-9a-fA-F]{0,4}:){2,7}[0-9a-fA-F]{0,4}/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$" $byte $byte }}
{{- range prepend (default list .except) .cidr }}
{{- if not (regexMatch $pattern .) }}
{{- fail (printf "worldDefaults.%s: %q is not a range of addresses. Use CIDR notation, such as 203.0.113.0/24" $.path .) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $selector := omit .peer "ipBlock" }}
{{- include "agent-world.checkLabels" (dict "path" $.path "labels" $selector.matchLabels) }}
{{- range $term := $selector.matchExpressions }}
{{- range default (list "") $term.values }}
{{- include "agent-world.checkLabels" (dict "path" $.path "labels" (dict $term.key .)) }}
{{- end }}
{{- if eq (has $term.operator (list "In" "NotIn")) (empty $term.values) }}
{{- fail (printf "worldDefaults.%s: the expression for %s must have values with In and NotIn, and none with the other operators" $.path $term.key) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
