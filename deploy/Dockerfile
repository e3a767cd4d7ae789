# One image for nodes, coordinators and the command line. Build it in the root of the repository:
#   docker build --file deploy/Dockerfile --tag bus-kv .

# Any image with glibc and `python` 3.11 or later. Pin it by digest to make the build repeatable.
ARG BASE=python:3.11-slim

FROM ${BASE} AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
WORKDIR /source
# Fetch the locked packages and check their hashes. Source packages are built with the locked setuptools.
COPY .ci/build.lock .ci/node.lock ./
RUN python -m venv /tools \
 && /tools/bin/pip install --require-hashes -r build.lock \
 && /tools/bin/pip wheel --require-hashes --no-build-isolation --use-pep517 -r node.lock --wheel-dir /wheels
# C++ headers and the tests of pyarrow are never used.
COPY . .
RUN python -m venv --without-pip /opt/bus_kv \
 && /tools/bin/pip wheel --no-index --no-build-isolation --no-deps --wheel-dir /wheels . \
 && /tools/bin/pip --python /opt/bus_kv/bin/python install --no-index --find-links /wheels 'bus_kv[node]' \
 && rm -rf /opt/bus_kv/lib/*/site-packages/pyarrow/include /opt/bus_kv/lib/*/site-packages/pyarrow/tests

FROM ${BASE}
LABEL org.opencontainers.image.title="bus_kv" \
      org.opencontainers.image.description="A distributed key-value database on NATS" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /opt/bus_kv /opt/bus_kv
RUN install -d -o 10001 -g 10001 -m 0700 /var/lib/bus-kv
ENV PATH=/opt/bus_kv/bin:$PATH HOME=/var/lib/bus-kv BUS_KV_METRICS_PORT=9464
USER 10001:10001
WORKDIR /var/lib/bus-kv
EXPOSE 9464
# Healthy means ready. `docker inspect` shows the reason for a failure.
HEALTHCHECK --interval=5s --timeout=10s --start-period=60s --retries=3 \
  CMD ["bus-kv", "healthcheck"]
ENTRYPOINT ["bus-kv"]
CMD ["--help"]
