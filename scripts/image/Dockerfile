# Builds a Cube image from the output of scripts/build:
#   docker build -t cube -f scripts/image/Dockerfile dist
# Any base with glibc and a shell will do.
ARG BASE=debian:stable-slim

FROM $BASE AS unpacked
COPY cube /tmp/cube
RUN /tmp/cube version

FROM $BASE
COPY --from=unpacked /opt/cube /opt/cube
RUN printf '#!/bin/sh\nexec /opt/cube/*/bin/cube-python -I -S -m cube "$@"\n' >/bin/cube && chmod 755 /bin/cube
VOLUME /var/lib/cube
EXPOSE 7700 7701 7702 7702/udp
ENTRYPOINT ["/bin/cube"]
