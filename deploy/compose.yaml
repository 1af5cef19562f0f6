# A validator, three miners and Prometheus. They train a small model on CPUs, with the text that fedgpt2 includes.
# docs/deploy.md says how to start them and open the live page.
name: fedgpt2

x-fedgpt2: &fedgpt2
  image: fedgpt2
  build: {context: .., dockerfile: deploy/Containerfile}
  environment: {FEDGPT2_DEVICE: cpu, FEDGPT2_DATA__SOURCE: sample, FEDGPT2_RUN__THREADS: "1"}
  volumes: ["data:/data"]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 5m # a minute for the last steps, then the upload for an exact check

# All containers use the validator's network, as if they were programs on one machine.
x-miner: &miner
  <<: *fedgpt2
  network_mode: "service:validator"

services:
  validator:
    <<: *fedgpt2
    command: validator --axons 8091 8092 8093 --model.preset nano --dashboard.host 0.0.0.0
    ports: ["127.0.0.1:8090:8090", "127.0.0.1:9090:9090"] # the live page, and Prometheus

  miner1:
    <<: *miner
    command: miner --wallet.hotkey miner1 --axon.port 8091
  miner2:
    <<: *miner
    command: miner --wallet.hotkey miner2 --axon.port 8092
  miner3:
    <<: *miner
    command: miner --wallet.hotkey miner3 --axon.port 8093

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    network_mode: "service:validator"
    command: --config.file=/etc/prometheus.yaml --storage.tsdb.path=/data/prometheus
    user: "10001" # the user of fedgpt2, who may read the token of the live page
    volumes: ["data:/data", "./prometheus.yaml:/etc/prometheus.yaml:ro,z"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  data:
