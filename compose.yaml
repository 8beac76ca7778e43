# One node:             docker compose up --build         then open http://localhost:7070
# A fleet of three:     docker compose --profile fleet up --build n1 n2 n3         at :7071, :7072 and :7073
# With ClickHouse:      docker compose --profile clickhouse up --build clickhouse with-clickhouse         at :7070 and :8123
# Some sample events:   docker compose exec tallymesh tallymesh seed --count 50000 --source web
# Settings are in .env (copy .env.example). Ports are open to this machine only. Requests need a key all the same, since they reach the nodes through a network: the dashboard asks
# for it, commands in a container have it. It is `only-for-trying-it-on-one-machine` unless .env says another.
name: tallymesh

x-key: &key
  TALLYMESH_AUTH__ADMIN_KEY: ${TALLYMESH_ADMIN_KEY:-only-for-trying-it-on-one-machine}
  TALLYMESH_KEY: ${TALLYMESH_ADMIN_KEY:-only-for-trying-it-on-one-machine}

x-node: &node
  image: tallymesh:${TALLYMESH_VERSION:-latest}
  build:
    context: .
    args:
      PROFILE: ${TALLYMESH_PROFILE:-release}
  restart: unless-stopped
  stop_grace_period: 90s
  mem_limit: ${TALLYMESH_MEMORY:-2g}

x-member: &member
  <<: *node
  profiles: [fleet]
  environment: &member-environment
    <<: *key
    TALLYMESH_PEER__ADDR: 0.0.0.0:7071
    TALLYMESH_PEER__COOKIE: ${TALLYMESH_COOKIE:-only-for-trying-it-on-one-machine}
    # Every initial member gets the list of all; they become one cluster once all of them are there.
    TALLYMESH_CLUSTER__JOIN: '["n1:7071", "n2:7071", "n3:7071"]'

services:
  tallymesh:
    <<: *node
    environment: *key
    ports: ["127.0.0.1:${TALLYMESH_PORT:-7070}:7070"]
    volumes: ["data:/data"]

  n1:
    <<: *member
    hostname: n1
    environment: { <<: *member-environment, TALLYMESH_NODE__NAME: n1, TALLYMESH_PEER__ADVERTISE: "n1:7071" }
    ports: ["127.0.0.1:7071:7070"]
    volumes: ["n1:/data"]

  n2:
    <<: *member
    hostname: n2
    environment: { <<: *member-environment, TALLYMESH_NODE__NAME: n2, TALLYMESH_PEER__ADVERTISE: "n2:7071" }
    ports: ["127.0.0.1:7072:7070"]
    volumes: ["n2:/data"]

  n3:
    <<: *member
    hostname: n3
    environment: { <<: *member-environment, TALLYMESH_NODE__NAME: n3, TALLYMESH_PEER__ADVERTISE: "n3:7071" }
    ports: ["127.0.0.1:7073:7070"]
    volumes: ["n3:/data"]

  # The same node, which also writes its rollups to ClickHouse.
  with-clickhouse:
    <<: *node
    profiles: [clickhouse]
    ports: ["127.0.0.1:${TALLYMESH_PORT:-7070}:7070"]
    environment: { <<: *key, TALLYMESH_CLICKHOUSE__URL: "http://clickhouse:8123" }
    volumes: ["data:/data"]

  clickhouse:
    image: clickhouse/clickhouse-server:25.8
    profiles: [clickhouse]
    environment: { CLICKHOUSE_SKIP_USER_SETUP: "1" }
    ports: ["127.0.0.1:8123:8123"]
    volumes: ["clickhouse:/var/lib/clickhouse"]

volumes:
  data:
  clickhouse:
  n1:
  n2:
  n3:
