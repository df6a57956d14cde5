# A coordinator, three unequal agents and the dashboard: docker compose up --build
# JOB_FOLDER holds job.yaml with its code and data. More in docs/clusters.md#containers.
name: coterie

x-coterie: &coterie
  image: ${COTERIE_IMAGE:-localhost/coterie}
  pull_policy: never
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-member: &member
  <<: *coterie
  depends_on:
    keys: {condition: service_completed_successfully}
  stop_grace_period: 60s

x-agent: &agent
  <<: *member
  command: join coordinator:7000 --key /keys/join.key --wait
  restart: unless-stopped
  volumes:
    - &job ${JOB_FOLDER:-./examples/01_digits}:/app:ro
    - keys:/keys:ro

services:
  keys:
    <<: *coterie
    build: {context: ., dockerfile: Containerfile}
    command: keys /keys
    volumes: ["keys:/keys"]

  coordinator:
    <<: *member
    command: up job.yaml --agents 0 --wait 3 --listen 0.0.0.0:7000 --keys /keys --runs /runs --continue
    restart: on-failure:3
    volumes: [*job, "keys:/keys:ro", "runs:/runs"]

  fast: {<<: *agent, hostname: fast, cpus: 1.0}
  medium: {<<: *agent, hostname: medium, cpus: 0.5}
  slow: {<<: *agent, hostname: slow, cpus: 0.25}

  dashboard:
    <<: *member
    command: dashboard --runs /runs --host 0.0.0.0 --port 8900 --token-file /keys/token
    ports: ["127.0.0.1:${DASHBOARD_PORT:-8900}:8900"]
    restart: unless-stopped
    volumes: ["keys:/keys:ro", "runs:/runs"]

volumes:
  keys:
  runs:
