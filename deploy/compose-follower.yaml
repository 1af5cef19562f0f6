# Two validators, of which one leads and one follows, etcd, and three miners. docs/deploy.md says how to start them.
# On one machine this outlives a process; to outlive a machine, each validator and three members of etcd need their own.
name: fedgpt2-follower

# All containers use the network of etcd, as if they were programs on one machine.
x-fedgpt2: &fedgpt2
  image: fedgpt2
  build: {context: .., dockerfile: deploy/Containerfile}
  environment: {FEDGPT2_DEVICE: cpu, FEDGPT2_DATA__SOURCE: sample, FEDGPT2_RUN__THREADS: "1"}
  network_mode: "service:etcd"
  volumes: ["data:/data"]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 5m # a minute for the last steps, then the upload for an exact check

x-validator: &validator
  <<: *fedgpt2
  depends_on: {settings: {condition: service_completed_successfully}}

services:
  etcd:
    image: quay.io/coreos/etcd:v3.5.21
    command: etcd --data-dir /data/etcd # it listens on 127.0.0.1:2379
    user: "10001" # the user of fedgpt2, who owns the volume
    volumes: ["data:/data"]
    ports: ["127.0.0.1:8090:8090", "127.0.0.1:8089:8089"] # the live pages of the two validators
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    depends_on: {settings: {condition: service_completed_successfully}}

  # creates the hotkeys of the validators, and writes the settings that they share
  settings:
    <<: *fedgpt2
    network_mode: none
    entrypoint: [sh, -ec]
    command:
      - |
        first=$$(fedgpt2 key --wallet.hotkey first)
        second=$$(fedgpt2 key --wallet.hotkey second)
        printf '%s\n' > takeover.toml \
          'axons = [8091, 8092, 8093]' \
          'model.preset = "nano"' \
          'dashboard.host = "0.0.0.0"' \
          'takeover.etcd = ["http://127.0.0.1:2379"]' \
          "takeover.validators = ['$$first@127.0.0.1:8084', '$$second@127.0.0.1:8086']"

  first:
    <<: *validator
    command: validator --config takeover.toml --wallet.hotkey first --run.dir runs/first --dashboard.port 8090
  second:
    <<: *validator
    command: validator --config takeover.toml --wallet.hotkey second --run.dir runs/second --dashboard.port 8089

  miner1:
    <<: *fedgpt2
    command: miner --wallet.hotkey miner1 --axon.port 8091
  miner2:
    <<: *fedgpt2
    command: miner --wallet.hotkey miner2 --axon.port 8092
  miner3:
    <<: *fedgpt2
    command: miner --wallet.hotkey miner3 --axon.port 8093

volumes:
  data:
