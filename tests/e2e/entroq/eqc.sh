#!/usr/bin/env bash
# Runs EntroQ's command eqc against a node over gRPC, directly and through nginx: scripts/e2e entroq eqc [PATH].
# Its claims wait longer than the idle timeout of proxies, so it takes two minutes.
set -euo pipefail
eqc=$(command -v "${1:-eqc}") || { echo "there is no ${1:-eqc}" >&2; exit 2; }
scripts/lib/venv server,grpc
scripts/lib/install-debian --unpack nginx

folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
read -r http text proxy < <(PYTHONPATH=scripts/lib .venv/bin/python \
    -c 'from free_ports import free_ports; print(*free_ports(3))')
.venv/bin/raftqd --backend memory --http "127.0.0.1:$http" --text "127.0.0.1:$text" >"$folder/log" 2>&1 &
until .venv/bin/raftqd health --http "127.0.0.1:$http" >/dev/null 2>&1; do sleep 0.1; done

works_at() { # checks eqc against the address in $1
    local ask=("$eqc" -s "$1") queue=/eqc/$1 waiting
    "${ask[@]}" claim -q "$queue" >"$folder/claimed" &
    waiting=$!
    sleep 65 # proxies close connections that are idle for a minute
    "${ask[@]}" ins -q "$queue" -v '{"n":1}' >"$folder/inserted"
    wait "$waiting"
    grep -q '"claims":1,"value":{"n":1}' "$folder/claimed"
    "${ask[@]}" ts -q "$queue" | diff - "$folder/claimed"
    "${ask[@]}" clear -f -q "$queue"
    [[ -z $("${ask[@]}" ts -q "$queue") ]]
}

works_at "127.0.0.1:$http"
echo "eqc works"

cat >"$folder/nginx.conf" <<END
daemon off;
pid $folder/pid;
events {}
http {
    access_log off;
    $(printf "%s_temp_path $folder/temp; " client_body proxy fastcgi uwsgi scgi)
    server { listen 127.0.0.1:$proxy http2; location / { grpc_pass grpc://127.0.0.1:$http; } }
}
END
.venv/bin/nginx -e "$folder/nginx.log" -c "$folder/nginx.conf" &
sleep 1
works_at "127.0.0.1:$proxy"
echo "eqc works through nginx"
