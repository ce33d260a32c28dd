# An image of one node with the key-value store. In the project's directory, run:
#
#   docker build -f deploy/Dockerfile -t octopii .
#
# Run it with --stop-timeout 75, which is the node's setting stop_timeout plus 15 seconds. Docker's default of 10 seconds is
# too short for the snapshot of a large state.
#
# For your own state machine, build an image from this one, and add --state-machine to the command. Install the class as a
# package, because the node's volume hides files in the working directory:
#
#   FROM octopii
#   USER root
#   COPY . /source
#   RUN pip install --no-cache-dir /source
#   USER 5001:5001

FROM python:3.13-slim AS build
COPY . /source
RUN python -m venv /opt/octopii \
    && /opt/octopii/bin/pip install --no-cache-dir -c /source/constraints.txt '/source[archive,http,sql]'

FROM python:3.13-slim
COPY --from=build /opt/octopii /opt/octopii
ENV PATH=/opt/octopii/bin:$PATH
RUN groupadd --gid 5001 octopii \
    && useradd --uid 5001 --gid 5001 --create-home --home-dir /var/lib/octopii octopii
# Numbers, because Kubernetes cannot tell from a name that the user is not root.
USER 5001:5001
WORKDIR /var/lib/octopii
VOLUME /var/lib/octopii
# 5001 is for nodes and clients, 8001 for the status page and Prometheus.
EXPOSE 5001 8001
ENTRYPOINT ["octopii"]
CMD ["serve", "--members", "127.0.0.1:5001", "--bind", "0.0.0.0:5001", "--insecure"]
