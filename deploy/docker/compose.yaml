# Three members on one host, for development. See ../README.md.
name: zookeeper

x-member: &member
  image: zk-server:0.1.0
  pull_policy: never
  command: ["start-member", "--log-format", "json"]
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  secrets: [session-secret]
  configs:
    - source: zoo.cfg
      target: /etc/zookeeper/zoo.cfg
  healthcheck:
    test: ["CMD", "curl", "-fsS", "http://127.0.0.1:7000/health/ready"]
    interval: 5s
    timeout: 6s
    start_period: 30s

services:
  zk1:
    <<: *member
    environment:
      ZK_MYID: "1"
    ports: ["127.0.0.1:2181:2181"]
    volumes: ["zk1:/var/lib/zookeeper"]
  zk2:
    <<: *member
    environment:
      ZK_MYID: "2"
    ports: ["127.0.0.1:2182:2181"]
    volumes: ["zk2:/var/lib/zookeeper"]
  zk3:
    <<: *member
    environment:
      ZK_MYID: "3"
    ports: ["127.0.0.1:2183:2181"]
    volumes: ["zk3:/var/lib/zookeeper"]

volumes:
  zk1:
  zk2:
  zk3:

configs:
  zoo.cfg:
    file: zoo.cfg

secrets:
  session-secret:
    file: secrets/session-secret
