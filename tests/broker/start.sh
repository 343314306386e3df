#!/usr/bin/env bash
# start.sh JARS DIR PORT [property=value ...]
#
# Runs a single-node broker (KRaft, plaintext) on 127.0.0.1:PORT, with its controller on PORT+1 and its logs in
# DIR/data, which the first start formats. The broker replaces this shell, so the caller can stop it with SIGTERM or
# crash it with SIGKILL. It is ready once DIR/broker.log has "Kafka Server started".
#
# PORT and PORT+1 should be below the ephemeral range (32768): a client that polls for a broker on an ephemeral
# port can be given that very port for its own end and then talk to itself.
# FORMAT_FLAGS is handed to the storage tool, e.g. "--feature transaction.version=0" for values of version 0.
# BROKER_CLASSES is a directory with plugins.
# BROKER_HEAP sets both -Xms and -Xmx, as Kafka's start script does. Without it, the heap grows to at most 512 MiB.
set -euo pipefail
jars=$1 dir=$2 port=$3
shift 3

mkdir -p "$dir"
{
  cat <<PROPERTIES
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:$((port + 1))
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1))
advertised.listeners=PLAINTEXT://127.0.0.1:$port
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
log.dirs=$dir/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=2
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
PROPERTIES
  printf '%s\n' "$@"
} > "$dir/server.properties"

cat > "$dir/log4j2.properties" <<LOGGING
appender.out.type = Console
appender.out.name = out
appender.out.layout.type = PatternLayout
appender.out.layout.pattern = %d{ISO8601} %p %m (%c)%n
rootLogger.level = info
rootLogger.appenderRef.out.ref = out
LOGGING
# Kafka 3.x brings a second SLF4J binding, and the order of the jars decides which one is used.
cat > "$dir/log4j.properties" <<LOGGING
log4j.rootLogger = INFO, out
log4j.appender.out = org.apache.log4j.ConsoleAppender
log4j.appender.out.layout = org.apache.log4j.PatternLayout
log4j.appender.out.layout.ConversionPattern = [%d] %p %m (%c)%n
LOGGING

# Short lives: the first compiler and the smallest collector start fastest.
java=(java "-Xmx${BROKER_HEAP:-512m}" ${BROKER_HEAP:+"-Xms$BROKER_HEAP"} -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
  -cp "$jars/*${BROKER_CLASSES:+:$BROKER_CLASSES}" "-Dlog4j2.configurationFile=$dir/log4j2.properties"
  "-Dlog4j.configuration=file:$dir/log4j.properties")
# Started by root, the broker runs as the owner of DIR, who may have no access to JARS.
if [ "$EUID" = 0 ] && [ ! -O "$dir" ]; then
  [ -e "$dir/jars" ] || cp -rL "$jars" "$dir/jars"
  java=(setpriv --reuid "$(stat -c %u "$dir")" --regid "$(stat -c %g "$dir")" --clear-groups "${java[@]}" -cp "$dir/jars/*")
fi
if [ ! -e "$dir/data/meta.properties" ]; then
  # shellcheck disable=SC2086 # FORMAT_FLAGS is a list of words
  "${java[@]}" kafka.tools.StorageTool format --cluster-id AAAAAAAAAAAAAAAAAAAAAQ \
    --config "$dir/server.properties" ${FORMAT_FLAGS:-} > "$dir/format.log" 2>&1
fi
exec "${java[@]}" kafka.Kafka "$dir/server.properties" > "$dir/broker.log" 2>&1
