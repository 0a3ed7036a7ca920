# Single sign-on in front of a world's gateway: oauth2-proxy --alpha-config oauth2-proxy.yaml --config oauth2-proxy.cfg
# oauth2-proxy replaces the variables with its environment. See README.md.
server:
  bindAddress: ${LISTEN_ADDRESS}
providers:
  - id: sso
    provider: oidc
    clientID: ${OIDC_CLIENT_ID}
    clientSecret: ${OIDC_CLIENT_SECRET}
    code_challenge_method: S256
    oidcConfig:
      issuerURL: ${OIDC_ISSUER_URL}
      emailClaim: email
      audienceClaims: [aud]
      insecureSkipNonce: false
upstreamConfig:
  upstreams:
    - id: gateway
      path: /
      uri: ${AGENTWORLD_GATEWAY}
      passHostHeader: true  # the gateway compares it with the Origin of a WebSocket
      timeout: 150s  # a request may wait two minutes for its actions to be committed
# This replaces any Authorization header of the client. The token never reaches the browser.
injectRequestHeaders:
  - name: Authorization
    values:
      - secretSource: {fromEnv: GATEWAY_AUTHORIZATION}
