# One node of raftq: docker build --tag raftq .
# To pin the base by digest, name it: --build-arg PYTHON_IMAGE=python:3.13.11-slim-bookworm@sha256:…
# tests/integration/packaging executes this file without a container engine. docs/deploying.md#docker has the rest.
ARG PYTHON_IMAGE=python:3.13.11-slim-bookworm

FROM ${PYTHON_IMAGE} AS build
WORKDIR /src
RUN python -m venv --without-pip /opt/tools /opt/raftq
# The same packages in every build, whatever has been published since. That includes the build backends, of which pip
# would fetch the newest for an isolated build.
COPY deploy/build-requirements.txt deploy/requirements.txt ./
RUN python -m pip --python /opt/tools install --quiet --no-cache-dir --only-binary :all: \
    --require-hashes --requirement build-requirements.txt
RUN python -m pip --python /opt/tools wheel --quiet --no-cache-dir --no-build-isolation --wheel-dir wheels \
    --require-hashes --requirement requirements.txt
COPY pyproject.toml README.md LICENSE ./
COPY client/raftq client/raftq
COPY cluster/raftq_cluster cluster/raftq_cluster
RUN python -m pip --python /opt/tools wheel --quiet --no-cache-dir --no-build-isolation --wheel-dir wheels --no-deps /src
RUN python -m pip --python /opt/raftq install --quiet --no-cache-dir --no-index --no-deps wheels/*.whl
# The data directory. A new volume inherits its owner from the image, and the node restricts its mode when it starts.
RUN mkdir /data

FROM ${PYTHON_IMAGE}
COPY --from=build /opt/raftq /opt/raftq
COPY --from=build --chown=10001:10001 /data /var/lib/raftq
ENV PATH=/opt/raftq/bin:/usr/local/bin:/usr/bin:/bin \
    RAFTQ_DATA_DIR=/var/lib/raftq
USER 10001:10001
WORKDIR /var/lib/raftq
VOLUME /var/lib/raftq
EXPOSE 7677 7979 7678
# raftqd itself is PID 1: it has no children, and drains on SIGTERM.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 CMD ["raftqd", "health"]
ENTRYPOINT ["raftqd"]
