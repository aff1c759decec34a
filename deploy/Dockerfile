# From the repository root: docker build -f deploy/Dockerfile -t tocsin:local .
# BASE can be any Debian or Ubuntu image with Python 3.15 or later and its venv module.
ARG BASE=python:3.15-slim-trixie

FROM $BASE
# Group 0 owns the data directory, so that the container can run with any user id.
RUN apt-get update \
 && apt-get install --yes --no-install-recommends curl tini \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --uid 10001 --create-home tocsin \
 && install -d -o tocsin -g 0 -m 0770 /var/lib/tocsin
# A separate build stage would save 9 MB, but podman would read all of /opt/tocsin in every build.
COPY pyproject.toml requirements.lock README.md LICENSE /src/
COPY client /src/client
COPY node /src/node
RUN cd /src \
 && python3 -m venv /opt/tocsin \
 && /opt/tocsin/bin/pip install --no-cache-dir --constraint requirements.lock '.[node,sso,notify,otel,kubernetes]' \
 && rm -r /src
# Docker gives a user id no name, and ssh refuses to run without one.
ARG TOCSIN_UID=10001
RUN getent passwd "$TOCSIN_UID" \
 || useradd --uid "$TOCSIN_UID" --gid 0 --no-log-init --home-dir /var/lib/tocsin tocsin-host
ENV PATH=/opt/tocsin/bin:$PATH
USER 10001
EXPOSE 7101 7102 7103 7104
# Shards 1 to 3, if you add them.
EXPOSE 7111-7113 7121-7123 7131-7133
# tini reaps the background processes that shell jobs leave behind.
ENTRYPOINT ["tini", "--", "tocsin"]
CMD ["--help"]
