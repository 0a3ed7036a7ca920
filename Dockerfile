# The node and operator images, one build target each:
#
#   docker build --target node -t localhost/agent-world/node:dev .
#   hack/cluster/cluster image node operator        (builds with buildah if Docker is not available)
#
# BASE is any Debian-like image with Python 3.14 or newer and its venv module. The dependencies are in layers that do
# not depend on our code, so that an image builds and loads in seconds after a code change.
ARG BASE=python:3.15-slim-bookworm

FROM ${BASE} AS base
ENV PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    PATH=/opt/agent-world/bin:/usr/local/bin:/usr/bin:/bin
# The official Python images ship no bytecode, and our containers write none. Without this step, every process would
# compile the standard library again. We never import the excluded directories, and some hold invalid samples.
RUN python3 -m compileall -q -j 0 --invalidation-mode unchecked-hash \
      -x '/(site-packages|test|tests|idlelib|lib2to3|tkinter|turtledemo)/' \
      "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"

# Create the empty runtime environment, and a separate one for the build tools, so that they stay out of the images.
# The arguments are pip settings for builds behind a mirror. They do not persist in the images either. PIP_CERT must name
# a file inside the build. hack/cluster mounts one with buildah; with Docker, put the authority into the BASE image.
FROM base AS builder
ARG PIP_CERT
ARG PIP_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_DEFAULT_TIMEOUT
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1 \
    PIP_NO_INPUT=1 \
    PIP_ROOT_USER_ACTION=ignore \
    PIP_NO_DEPS=1 \
    UV_COMPILE_BYTECODE=1 \
    UV_NO_CACHE=1 \
    UV_NO_CONFIG=1
WORKDIR /src
COPY requirements/build.lock requirements/uv.lock requirements/
RUN python3 -m venv --without-pip /opt/agent-world \
 && python3 -m venv /opt/build \
 && /opt/build/bin/pip install --require-hashes --requirement requirements/build.lock --requirement requirements/uv.lock

FROM builder AS code
COPY pyproject.toml README.md LICENSE ./
COPY node node
COPY operator operator
RUN /opt/build/bin/hatchling build --target wheel --directory /wheels \
 && /opt/build/bin/uv pip install --offline --no-deps --python /opt/agent-world/bin/python --prefix /opt/code /wheels/*.whl \
 && rm -f /opt/code/.lock

FROM builder AS installer
COPY hack/image-dependencies hack/pip_settings.py hack/

# Besides the node, the lock file covers the MCP server and libp2p. A World can turn libp2p on without a restart.
FROM installer AS node-dependencies
COPY requirements/node-image.lock requirements/
RUN sh hack/image-dependencies requirements/node-image.lock

FROM installer AS operator-dependencies
COPY requirements/operator.lock requirements/
RUN sh hack/image-dependencies requirements/operator.lock

# The kernel drops signals to PID 1 unless it has a handler, and Python has none during startup. A container that is
# stopped in its first second would therefore run until it is killed. We run tini as PID 1, which forwards signals.
FROM base AS init
RUN apt-get update -qq \
 && apt-get install -y -qq --no-install-recommends tini >/dev/null \
 && rm -rf /var/cache/apt /var/lib/apt/lists

# The base of both images. It has no compiler, needs neither pip nor a shell, and writes only to volumes and /tmp.
FROM base AS runtime
# The user id has no passwd entry, so kopf and other libraries get the user's name and home from these variables.
ENV HOME=/tmp \
    LOGNAME=agentworld
COPY --from=init /usr/bin/tini-static /usr/bin/tini
USER 10001:10001
WORKDIR /tmp

FROM runtime AS node
COPY --from=node-dependencies /opt/agent-world /opt/agent-world
COPY --from=code /opt/code /opt/agent-world
ENTRYPOINT ["tini", "--", "agentworld"]

FROM runtime AS operator
COPY --from=operator-dependencies /opt/agent-world /opt/agent-world
COPY --from=code /opt/code /opt/agent-world
ENTRYPOINT ["tini", "--", "agentworld-operator"]
