#!/bin/sh
# Install the programs of Debian that `make test-long` needs. Run it as root.
set -eu
apt-get update
apt-get install --yes chromium etcd-server iproute2 nftables nginx-light openssh-server prometheus systemd tcpdump xz-utils
apt-get install --yes --no-install-recommends libreoffice-calc-nogui
command -v npm || apt-get install --yes nodejs npm # other packages of nodejs include npm, and conflict with Debian's
