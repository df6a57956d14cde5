# Coterie on processors. docs/clusters.md#containers has the arguments.
ARG BASE=docker.io/library/python:3.14-slim

FROM ${BASE} AS system
# KubeRay's probes call wget.
RUN apt-get update \
 && apt-get install --yes --no-install-recommends ca-certificates tini wget \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/* \
 && groupadd --gid 10001 coterie \
 && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /tmp coterie \
 && install --directory --owner coterie --group coterie /app /keys /runs \
 && python3 -m venv /opt/coterie
ENV PATH=/opt/coterie/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin PIP_NO_CACHE_DIR=1

# The pin of torch apart, so that other changes leave its large layer alone.
FROM system AS pins
COPY constraints.txt /
RUN grep '^torch==' /constraints.txt > /torch.txt

FROM system AS wheel
ARG PIP_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_NO_INDEX
COPY . /source
RUN pip install --constraint /source/constraints.txt setuptools \
 && pip wheel --no-deps --no-build-isolation --wheel-dir /wheel /source

FROM system
ARG PIP_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_NO_INDEX
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
COPY --from=pins /torch.txt /opt/coterie/
RUN pip install --no-deps ${TORCH_INDEX:+--index-url $TORCH_INDEX} --requirement /opt/coterie/torch.txt \
 && rm -rf /opt/coterie/lib/*/site-packages/torch/test
ARG EXTRAS=dashboard,demo
COPY constraints.txt pyproject.toml /opt/coterie/
# The project without its sources brings the dependencies, which change less often.
RUN mkdir -p /tmp/empty/src && cd /tmp/empty && touch README.md \
 && grep --invert-match '^license-files' /opt/coterie/pyproject.toml > pyproject.toml \
 && pip install --constraint /opt/coterie/constraints.txt setuptools \
 && pip install --constraint /opt/coterie/constraints.txt --no-build-isolation ".[${EXTRAS}]" \
 && rm -rf /tmp/empty /opt/coterie/lib/*/site-packages/scipy/*/tests
COPY --from=wheel /wheel /opt/coterie/wheel
RUN pip install --no-deps --force-reinstall /opt/coterie/wheel/*.whl && pip check

ENV HOME=/tmp PYTHONUNBUFFERED=1 COTERIE_HEALTH_FILE=/tmp/coterie-alive
USER 10001:10001
WORKDIR /app
EXPOSE 7000 8080 8900
HEALTHCHECK --interval=30s --timeout=20s CMD ["coterie", "health"]
ENTRYPOINT ["tini", "--", "coterie"]
CMD ["--help"]
