# One member of a cluster, configured by COPYCAT_… variables: docs/how-to/deploy.md
#
#   docker build --tag copycat --file deploy/Dockerfile .
FROM python:3.15-slim

# Mount the source, as filtered by Dockerfile.dockerignore. Files that the build writes there stay out of the image.
RUN --mount=type=bind,target=/source,rw python -m pip install --no-cache-dir "/source[web,fast]"
RUN install --directory --owner 10001 --group 10001 /data

# The server writes only to /data, so the root file system may be read-only.
ENV PYTHONDONTWRITEBYTECODE=1 COPYCAT_DATA=/data/copycat COPYCAT_HTTP=[::]:5080
WORKDIR /data
USER 10001:10001
VOLUME /data
EXPOSE 5001 5080
ENTRYPOINT ["copycat"]
CMD ["server"]
