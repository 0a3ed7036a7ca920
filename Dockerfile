# Images of the node and of the operator, one target each:
#
#   docker build --target node -t localhost/agent-world/node:dev .
#   hack/cluster/cluster image node operator        (the same with buildah, where there is no Docker)
#
# BASE is any Debian-like image with Python 3.11 or newer and its venv module. The layers of the dependencies do not
# depend on our code, so that a change of code builds and loads in seconds.
ARG BASE=python:3.11-slim-bookworm

FROM ${BASE} AS base
ENV PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    PATH=/opt/agent-world/bin:/usr/local/bin:/usr/bin:/bin

# The environment to be filled, and the tools that fill it in another one, so that none of them gets into an image.
# The arguments are pip's own settings, for builds behind a mirror or a private authority; they are no part of the
# result either.
FROM base AS builder
ARG PIP_CERT
ARG PIP_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_DEFAULT_TIMEOUT
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1 \
    PIP_NO_INPUT=1 \
    PIP_ROOT_USER_ACTION=ignore \
    PIP_NO_DEPS=1
WORKDIR /src
COPY requirements/build.lock requirements/
RUN python3 -m venv --without-pip /opt/agent-world \
 && python3 -m venv /opt/build \
 && /opt/build/bin/pip install --require-hashes --requirement requirements/build.lock

FROM builder AS code
COPY pyproject.toml README.md LICENSE ./
COPY node node
COPY operator operator
RUN /opt/build/bin/pip wheel --no-build-isolation --wheel-dir /wheels . \
 && /opt/build/bin/pip --python /opt/agent-world/bin/python install --prefix /opt/code /wheels/*.whl

# The package that makes nodes faster. Rust is here and nowhere else; in Debian 12 the one that is new enough has a name
# of its own.
FROM builder AS native
ARG NATIVE=yes
COPY native native
RUN mkdir /opt/native \
 && if [ -z "$NATIVE" ]; then exit; fi \
 && apt-get update -qq \
 && apt-get install -y -qq --no-install-recommends gcc libc6-dev \
      $(apt-cache show cargo-web >/dev/null 2>&1 && echo cargo-web || echo cargo) >/dev/null \
 && export PATH="/opt/build/bin:$PATH" ${PIP_CERT:+CARGO_HTTP_CAINFO="$PIP_CERT"} \
 && pip wheel --no-build-isolation --wheel-dir /wheels ./native \
 && pip --python /opt/agent-world/bin/python install --prefix /opt/native /wheels/*.whl \
 || { echo "nodes do without this package: --build-arg NATIVE= leaves it out"; exit 1; }

# With libp2p, by which a World of an earlier release goes on while its pods are replaced.
FROM builder AS node-dependencies
COPY requirements/libp2p.lock requirements/
RUN /opt/build/bin/pip wheel --no-build-isolation --require-hashes --wheel-dir /wheels --requirement requirements/libp2p.lock \
 && /opt/build/bin/pip --python /opt/agent-world/bin/python install /wheels/*.whl

FROM builder AS operator-dependencies
COPY requirements/operator.lock requirements/
RUN /opt/build/bin/pip wheel --no-build-isolation --require-hashes --wheel-dir /wheels --requirement requirements/operator.lock \
 && /opt/build/bin/pip --python /opt/agent-world/bin/python install /wheels/*.whl

# The kernel drops a signal for process 1 that has no handler, as Python has none while it starts: a container that is
# stopped in its first second would go on until it is killed. tini is process 1 instead, and passes signals on.
FROM base AS init
RUN apt-get update -qq \
 && apt-get install -y -qq --no-install-recommends tini >/dev/null

# What runs: no compiler, no pip, no shell needed, nothing written but to mounted volumes and /tmp.
FROM base AS runtime
# kopf and others look the user up by these when the user id has no name
ENV HOME=/tmp \
    LOGNAME=agentworld
COPY --from=init /usr/bin/tini-static /usr/bin/tini
USER 10001:10001
WORKDIR /tmp

FROM runtime AS node
COPY --from=node-dependencies /opt/agent-world /opt/agent-world
COPY --from=native /opt/native /opt/agent-world
COPY --from=code /opt/code /opt/agent-world
ENTRYPOINT ["tini", "--", "agentworld"]

FROM runtime AS operator
COPY --from=operator-dependencies /opt/agent-world /opt/agent-world
COPY --from=code /opt/code /opt/agent-world
ENTRYPOINT ["tini", "--", "agentworld-operator"]
