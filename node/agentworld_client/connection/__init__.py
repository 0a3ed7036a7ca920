"""The requests, sockets and streams behind ``GatewayClient``, with their retries and deadlines."""
