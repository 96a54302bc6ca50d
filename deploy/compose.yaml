# Three members on one host, for evaluation and tests. If the host fails, all three fail.
#
#   docker compose --file deploy/compose.yaml up --wait
#   docker compose --file deploy/compose.yaml exec a copycat status
name: copycat

x-member: &member
  image: copycat # service a builds it for all three
  pull_policy: never
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 1g # for 400 MiB in use, or 200 with your own classes: see docs/reference/limits.md
  stop_grace_period: 30s
  healthcheck:
    test: # ignores any proxy in the environment
      - CMD
      - python
      - -c
      - import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:5080/readyz')
    interval: 10s
    start_interval: 1s
    start_period: 60s

x-environment: &environment
  COPYCAT_MEMBERS: a=a:5001,b=b:5001,c=c:5001
  COPYCAT_INSECURE: "yes" # admits these containers, and every user of this host at the published ports

services:
  a:
    <<: *member
    build: {context: .., dockerfile: deploy/Dockerfile}
    environment: {<<: *environment, COPYCAT_ID: a}
    ports: ["127.0.0.1:5001:5001", "127.0.0.1:5081:5080"]
    volumes: ["a:/data"]
  b:
    <<: *member
    depends_on: [a]
    environment: {<<: *environment, COPYCAT_ID: b}
    ports: ["127.0.0.1:5002:5001", "127.0.0.1:5082:5080"]
    volumes: ["b:/data"]
  c:
    <<: *member
    depends_on: [a]
    environment: {<<: *environment, COPYCAT_ID: c}
    ports: ["127.0.0.1:5003:5001", "127.0.0.1:5083:5080"]
    volumes: ["c:/data"]

volumes: {a: {}, b: {}, c: {}}
