"""Tests third-party Kafka producers against a fresh node. Run by run.sh, which installs the
dependencies."""

import json, os, signal, ssl, subprocess, sys, tempfile, threading, time, urllib.request

import confluent_kafka
import confluent_kafka.admin
import kafka
from kafka.errors import KafkaError

PORT = int(os.environ.get("PORT", "7180"))
HTTP, KAFKA = f"127.0.0.1:{PORT}", f"127.0.0.1:{PORT + 1}"
HERE = os.path.dirname(os.path.abspath(__file__))
KEY = "a-key-of-more-than-20-characters"
CERTIFICATE = tempfile.TemporaryDirectory()
CERT, CERT_KEY = f"{CERTIFICATE.name}/cert.pem", f"{CERTIFICATE.name}/key.pem"
subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=localhost", "-addext",
                "subjectAltName=DNS:localhost", "-addext", "basicConstraints=critical,CA:FALSE", "-keyout", CERT_KEY, "-out", CERT], check=True, capture_output=True)


class Node:
    """A node that can be killed and comes back with its data."""

    def __init__(self, *settings):
        self.dir = tempfile.TemporaryDirectory()
        self.comes_back = None
        self.settings = [f"kafka.addr={KAFKA}", "disk.readonly_below=1MiB", "cluster.shards=4", *settings]
        self.url = f"http://{HTTP}" if CERT not in "".join(settings) else f"https://localhost:{PORT}"
        self.start()

    def ask(self, path, **headers):
        return urllib.request.urlopen(urllib.request.Request(self.url + path, headers=headers), context=ssl.create_default_context(cafile=CERT))

    def start(self):
        sets = [word for setting in self.settings for word in ("--set", setting)]
        log = open(f"{self.dir.name}/log", "a")
        self.process = subprocess.Popen([os.environ["BIN"], "serve", "--http", HTTP, "--data-dir", f"{self.dir.name}/data", *sets],
                                        stdout=subprocess.DEVNULL, stderr=log)
        for _ in range(200):
            try:
                return self.ask("/ready").read()
            except OSError:
                assert self.process.poll() is None, self.log()
                time.sleep(0.05)
        raise SystemExit("the node is not ready")

    def log(self):
        return open(f"{self.dir.name}/log").read()

    def kill(self):
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    def fail_over(self):
        """Kills the node and restarts it half a second later."""
        self.kill()
        self.comes_back = threading.Timer(0.5, self.start)
        self.comes_back.start()

    def count(self, metric, key=None):
        if self.comes_back:
            self.comes_back.join()
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        try:
            data = json.load(self.ask(f"/v1/query?metric={metric}&agg=count&range=30d", **headers))["data"]
        except urllib.error.HTTPError as error:
            return 0 if error.code == 404 else json.load(error)
        return int(sum(row["values"]["count"] for row in data))

    def close(self):
        if self.comes_back:
            self.comes_back.join()
        self.process.terminate()
        self.process.wait()
        self.dir.cleanup()


def event(topic, index, ids=True):
    event = {"event": topic, "session_id": f"s{index % 7}"}
    return json.dumps({**event, "event_id": f"{topic}-{index}"} if ids else event).encode()


def kafkajs(topic, on_batch=lambda batch: None, **spec):
    spec = json.dumps({"brokers": [KAFKA], "topic": topic, **spec})
    client = subprocess.Popen(["node", f"{HERE}/producer.js", spec], stdout=subprocess.PIPE, text=True)
    said = []
    for line in client.stdout:
        said.append(line.strip())
        if line.startswith("batch"):
            on_batch(int(line.split()[1]))
    client.wait()
    return said[-1] if said and said[-1].startswith("error") else "sent"


def librdkafka(topic, batches, size, on_batch=lambda batch: None, ids=True, **config):
    failures = []
    producer = confluent_kafka.Producer({"bootstrap.servers": KAFKA, "linger.ms": 5, "log_level": 0, "message.timeout.ms": 30000,
                                         **{name.replace("_", "."): value for name, value in config.items()}})
    for batch in range(batches):
        for i in range(size):
            producer.produce(topic, event(topic, batch * size + i, ids), on_delivery=lambda error, _: error and failures.append(error.str()))
        if batch % 2 == 0:
            # Flush every other batch only, so that the rest are still in flight with the next one.
            producer.flush()
        on_batch(batch)
    left = producer.flush(40)
    return failures[0] if failures else f"{left} never sent" if left else "sent"


def kafka_python(topic, batches, size, on_batch=lambda batch: None, ids=True, **config):
    producer = kafka.KafkaProducer(bootstrap_servers=KAFKA, **{"retries": 20, "request_timeout_ms": 5000, **config})
    try:
        for batch in range(batches):
            sent = [producer.send(topic, event(topic, batch * size + i, ids)) for i in range(size)]
            if batch % 2 == 0:
                [future.get(30) for future in sent]
            on_batch(batch)
        producer.flush(30)
        return "sent"
    finally:
        producer.close(5)


def kcat(topic, batches, size, on_batch=lambda batch: None, ids=True, *flags):
    client = subprocess.Popen(["kcat", "-P", "-E", "-q", "-b", KAFKA, "-t", topic, *flags], stdin=subprocess.PIPE, stderr=subprocess.PIPE)
    for batch in range(batches):
        client.stdin.write(b"\n".join(event(topic, batch * size + i, ids) for i in range(size)) + b"\n")
        client.stdin.flush()
        time.sleep(0.1)
        on_batch(batch)
    _, errors = client.communicate()
    return "sent" if client.returncode == 0 else errors.decode().strip()


CASES = []


def case(name, *settings):
    def keep(run):
        CASES.append((name, settings, run))
        return run
    return keep


def killed(name, send, ids, **options):
    @case(f"{name}, killed between two batches, {'event_id' if ids else 'idempotent, without event_id'}")
    def run(node, topic):
        said = send(topic, batches=10, size=20, ids=ids, on_batch=lambda batch: batch == 4 and node.fail_over(), **options)
        return said, node.count(topic), 200


killed("kafkajs", kafkajs, True)
killed("kafkajs", kafkajs, False, producer={"idempotent": True, "maxInFlightRequests": 1})
killed("librdkafka", librdkafka, True)
killed("librdkafka", librdkafka, False, enable_idempotence=True)
killed("kafka-python", kafka_python, True)
killed("kafka-python", kafka_python, False, enable_idempotence=True)
killed("kcat", kcat, True)


@case("compressed batches of each kind")
def compression(node, topic):
    for codec in ["gzip", "snappy", "lz4", "zstd"]:
        assert librdkafka(f"{topic}_r_{codec}", 1, 50, compression_codec=codec) == "sent", codec
        assert kafka_python(f"{topic}_p_{codec}", 1, 50, compression_type=codec) == "sent", codec
    assert kafkajs(f"{topic}_js", size=50, gzip=True) == "sent"
    read = node.ask("/metrics").read().decode()
    assert "events_total 450" in read, [line for line in read.splitlines() if "events_total" in line]
    return "sent", sum(node.count(f"{topic}_{who}_{codec}") for who in "rp" for codec in ["gzip", "snappy", "lz4", "zstd"]), 400


@case("clients that know only the formats of 2013 and 2016")
def old_formats(node, topic):
    for version in [(0, 9), (0, 10, 2)]:
        for codec in [None, "gzip"]:
            assert kafka_python(topic + str(version[1]), 1, 10, api_version=version, compression_type=codec) == "sent"
    return "sent", node.count(topic + "9") + node.count(topic + "10"), 20


@case("another address than the one that the node was told", "auth.open=true", f"kafka.addr=0.0.0.0:{PORT + 1}")
def advertised(node, topic):
    producer = kafka.KafkaProducer(bootstrap_servers=f"127.0.0.9:{PORT + 1}")
    producer.send(topic, event(topic, 0)).get(10)
    told = {node.host for node in producer._metadata.brokers()} if hasattr(producer, "_metadata") else {"127.0.0.9"}
    producer.close()
    return f"told {', '.join(sorted(told))}", node.count(topic), 1


@case("a topic that nobody made, and the list of all")
def topics(node, topic):
    listed = subprocess.run(["kcat", "-L", "-b", KAFKA, "-t", topic], capture_output=True, text=True).stdout
    assert f'topic "{topic}" with 1 partitions' in listed, listed
    assert len(confluent_kafka.admin.AdminClient({"bootstrap.servers": KAFKA}).list_topics(timeout=5).brokers) == 1
    return kafkajs(topic), node.count(topic), 1


@case("30,000 events in one batch")
def big_batch(node, topic):
    return kafkajs(topic, size=30000), node.count(topic), 30000


@case("a batch that is too long (the client is told)")
def too_long(node, topic):
    return kafkajs(topic, size=3000, padding=4000), node.count(topic), 0


@case("acks=0")
def no_acks(node, topic):
    assert kafkajs(topic, size=20, acks=0) == "sent" and librdkafka(topic + "_r", 1, 20, acks=0) == "sent"
    time.sleep(1)
    return "sent", node.count(topic) + node.count(topic + "_r"), 40


@case("a node that hangs for 7 s, longer than the client waits")
def hangs(node, topic):
    def stop(batch):
        if batch == 0:
            node.process.send_signal(signal.SIGSTOP)
            threading.Timer(7, lambda: node.process.send_signal(signal.SIGCONT)).start()
    said = kafka_python(topic, 4, 20, on_batch=stop, ids=False, enable_idempotence=True)
    return said, node.count(topic), 80


@case("a key as password", f"auth.admin_key={KEY}")
def keys(node, topic):
    sasl = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "any", "sasl.password": KEY}
    assert librdkafka(topic, 1, 10, **{name: value for name, value in sasl.items()}) == "sent"
    assert kafkajs(topic + "_js", size=10, client={"sasl": {"mechanism": "plain", "username": "any", "password": KEY}}) == "sent"
    return "sent", node.count(topic, KEY) + node.count(topic + "_js", KEY), 20


@case("TLS, by the name that is in the certificate", f"http.tls_cert={CERT}", f"http.tls_key={CERT_KEY}")
def tls(node, topic):
    brokers = f"localhost:{PORT + 1}"
    said = librdkafka(topic, 1, 10, bootstrap_servers=brokers, security_protocol="ssl", ssl_ca_location=CERT)
    plain = librdkafka(topic + "_plain", 1, 1, message_timeout_ms=1000)
    assert "without TLS" in node.log(), node.log()
    return f"{said}; without TLS: {plain}", node.count(topic), 10


@case("a wrong key, and none (the client is told)", f"auth.admin_key={KEY}")
def strangers(node, topic):
    retry = {"retry": {"retries": 0}}
    wrong = kafkajs(topic, client={"sasl": {"mechanism": "plain", "username": "any", "password": "x"}, **retry})
    return f"{wrong}; {kafkajs(topic, client=retry)}", node.count(topic, KEY), 0


@case("events that are none (the client is told)")
def refused(node, topic):
    try:
        producer = kafka.KafkaProducer(bootstrap_servers=KAFKA)
        producer.send(topic, b"hello").get(10)
    except KafkaError as error:
        return f"{type(error).__name__}: {error}", node.count(topic), 0


@case("a consumer, and transactions (the client is told)")
def not_served(node, topic):
    said = []
    consumer = confluent_kafka.Consumer({"bootstrap.servers": KAFKA, "group.id": "g", "log_level": 0})
    consumer.subscribe([topic])
    message = consumer.poll(10)
    said.append(message.error().str() if message else "nothing")
    consumer.close()
    producer = confluent_kafka.Producer({"bootstrap.servers": KAFKA, "transactional.id": "t", "log_level": 0})
    try:
        producer.init_transactions(10)
    except confluent_kafka.KafkaException as error:
        said.append(error.args[0].str())
    return "; ".join(said), node.count(topic), 0


def main():
    wanted, failed = sys.argv[1:], 0
    for number, (name, settings, run) in enumerate(CASES):
        if wanted and not any(word in name for word in wanted):
            continue
        node, topic = Node(*settings), f"case{number}"
        began = time.monotonic()
        try:
            said, counted, expected = run(node, topic)
        except Exception as error:
            said, counted, expected = f"{type(error).__name__}: {error}", node.count(topic), "no error"
        is_good = counted == expected and "panicked" not in node.log()
        failed += not is_good
        print(f"{'ok    ' if is_good else 'FAILED'} {name}\n         {said[:200]}: {counted} of {expected} counted, {time.monotonic() - began:.1f} s", flush=True)
        if not is_good:
            print(node.log()[-3000:])
        node.close()
    sys.exit(1 if failed else 0)


main()
