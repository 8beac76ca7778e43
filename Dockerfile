# syntax=docker/dockerfile:1
# One binary with the dashboard inside, on an image without a shell: docker build -t tallymesh .
# A node that others reach needs a key: docker run -p 127.0.0.1:7070:7070 -v tallymesh:/data -e TALLYMESH_AUTH__ADMIN_KEY=$(openssl rand -hex 32) tallymesh

FROM node:26-bookworm-slim AS dashboard
WORKDIR /src/dashboard
COPY dashboard/package.json dashboard/package-lock.json ./
RUN npm install --no-save --no-audit --no-fund --loglevel=error
COPY dashboard/ ./
COPY sdk/ ../sdk/
RUN ln -s ../dashboard/node_modules ../sdk/node_modules && npm run build

FROM rust:1.100.1-slim-bookworm AS build
# For librdkafka, which `tallymesh consume` reads with.
RUN apt-get update -q && apt-get install -y -q --no-install-recommends build-essential pkg-config libssl-dev
WORKDIR /src
COPY . .
COPY --from=dashboard /src/dashboard/dist dashboard/dist
# The profile of releases; `--build-arg PROFILE=demo` builds sooner and runs slower.
ARG PROFILE=release
RUN cargo build --locked --package tallymesh-node --package tallymesh-sql --features tallymesh-node/kafka-tls --profile $PROFILE && install -D -t /out target/$PROFILE/tallymesh target/$PROFILE/tallymesh-sql && install -d /out/data

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /out/tallymesh /out/tallymesh-sql /usr/local/bin/
COPY --from=build --chown=65532:65532 /out/data /data
ENV TALLYMESH_NODE__DATA_DIR=/data TALLYMESH_HTTP__ADDR=0.0.0.0:7070
VOLUME /data
EXPOSE 7070 7071
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s CMD ["tallymesh", "health"]
ENTRYPOINT ["tallymesh"]
CMD ["serve"]
