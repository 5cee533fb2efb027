package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

// nodeTimeout limits the start and the graceful stop of a node.
const nodeTimeout = 5 * time.Minute

// cluster is Zue or Kafka, with any number of nodes.
type cluster struct {
	system    system
	dir       string
	nodes     []*node
	network   network       // empty if the nodes listen on 127.0.0.1
	store     objectStore   // not started unless a workload needs a bucket
	ca        caCertificate // nil without -tls
	startTime time.Duration // how long the last start took, until all nodes responded
	warmUps   []*job        // the warm-up jobs that have run since the last start
}

// node is one broker process, of Zue or of Kafka.
type node struct {
	address   string
	namespace namespace
	args      []string

	cmd    *exec.Cmd // nil before the first start
	log    *harness.Output
	exited chan struct{}
}

// startCluster starts the cluster of a session, without data. The caller must close it.
func (c *comparison) startCluster(ctx context.Context, s session) (_ *cluster, err error) {
	dir, err := os.MkdirTemp(c.dir, s.system.name)
	if err != nil {
		return nil, err
	}
	cl := &cluster{system: s.system, dir: dir}
	defer func() {
		if err != nil {
			cl.close()
		}
	}()
	var addresses []string // the second half is for Kafka's controllers
	if s.needsNetwork() {
		err = cl.createNetwork(ctx, s)
		addresses = cl.network.addresses(c.port, c.port+1)
	} else {
		addresses, err = loopbackAddresses(c.port, 2*s.nodes)
	}
	if err != nil {
		return nil, err
	}
	if c.tls {
		if err := cl.issueCertificate(addresses); err != nil {
			return nil, err
		}
	}
	if s.system.kafka {
		err = cl.configureKafka(ctx, c.classpath, addresses[:s.nodes], addresses[s.nodes:])
	} else {
		err = cl.configureZue(c.server, addresses[:s.nodes])
	}
	if err != nil {
		return nil, err
	}
	for i, m := range cl.network.nodes {
		cl.nodes[i].namespace = m.namespace
	}
	return cl, cl.start(ctx)
}

// createNetwork creates a machine for each node. If the session needs a bucket, it also starts one on a further
// machine.
func (cl *cluster) createNetwork(ctx context.Context, s session) error {
	machines := s.nodes
	if s.needsBucket() {
		machines++
	}
	if err := cl.network.create(ctx, machines); err != nil {
		return err
	}
	cl.network.nodes = cl.network.machines[:s.nodes]
	if !s.needsBucket() {
		return nil
	}
	return cl.store.start(ctx, cl.network.machines[s.nodes], cl.dir)
}

// loopbackAddresses returns n addresses with consecutive ports, after checking that they are free.
func loopbackAddresses(firstPort, n int) (addresses []string, err error) {
	for i := range n {
		l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", firstPort+i))
		if err != nil {
			return nil, fmt.Errorf("%w: choose other ports with -port", err)
		}
		addresses = append(addresses, l.Addr().String())
		_ = l.Close()
	}
	return addresses, nil
}

// configureZue writes cluster.conf and prepares the command line of a Zue node for each address.
func (cl *cluster) configureZue(server string, addresses []string) error {
	conf := filepath.Join(cl.dir, "cluster.conf")
	for i, address := range addresses {
		host, port, _ := strings.Cut(address, ":")
		id := strconv.Itoa(i + 1)
		args := []string{server, port, filepath.Join(cl.dir, id)}
		if len(addresses) > 1 {
			args = append(args, conf, id)
		}
		args = append(args, "--listen", host)
		if cl.store.endpoint != "" {
			args = append(args, "--bucket", "s3://compare/zue", "--rack", rackName(i))
		}
		if cl.ca != nil {
			args = append(args, "--tls-cert", cl.keyFile(), "--tls-key", cl.keyFile(), "--tls-ca", cl.caFile())
		}
		if cl.system.invertFsync {
			args = append(args, "--sync", "never")
		}
		cl.nodes = append(cl.nodes, &node{address: address, args: args})
	}
	return os.WriteFile(conf, []byte(harness.ClusterConf(addresses...)), 0o600)
}

// kafkaProperties is the format string for the server.properties of a Kafka node.
const kafkaProperties = `process.roles=broker,controller
node.id=%d
controller.quorum.voters=%s
listeners=PLAINTEXT://%s,CONTROLLER://%s
controller.listener.names=CONTROLLER
log.dirs=%s
transaction.state.log.replication.factor=%d
transaction.state.log.min.isr=%d
offsets.topic.replication.factor=%[6]d
share.coordinator.state.topic.replication.factor=%[6]d
share.coordinator.state.topic.min.isr=%[7]d
`

// kafkaTLSProperties is the format string for the properties that make clients and replicas use TLS, on the listener
// that is called PLAINTEXT.
const kafkaTLSProperties = `listener.security.protocol.map=PLAINTEXT:SSL,CONTROLLER:PLAINTEXT
inter.broker.listener.name=PLAINTEXT
ssl.keystore.type=PEM
ssl.keystore.location=%s
ssl.truststore.type=PEM
ssl.truststore.location=%s
`

// configureKafka writes the properties, formats the log directory and prepares the command line of each Kafka node.
func (cl *cluster) configureKafka(ctx context.Context, classpath string, addresses, controllers []string) error {
	var voters []string
	for i, address := range controllers {
		voters = append(voters, fmt.Sprintf("%d@%s", i+1, address))
	}
	java := slices.Concat([]string{"java"}, apache.ScriptOptions,
		[]string{"-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", classpath})
	n := len(addresses)
	for i, address := range addresses {
		data := filepath.Join(cl.dir, strconv.Itoa(i+1))
		file := data + ".properties"
		properties := fmt.Appendf(nil, kafkaProperties,
			i+1, strings.Join(voters, ","), address, controllers[i], data, n, n/2+1)
		if cl.ca != nil {
			properties = fmt.Appendf(properties, kafkaTLSProperties, cl.keyFile(), cl.caFile())
		}
		if err := os.WriteFile(file, properties, 0o600); err != nil {
			return err
		}
		// -t is the cluster id, which is arbitrary.
		format := slices.Concat(java,
			[]string{"kafka.tools.StorageTool", "format", "-t", "emJlbmNoLWthZmthLTAwMQ", "-c", file})
		if out, err := command(ctx, format...).CombinedOutput(); err != nil {
			return fmt.Errorf("cannot format the directory of Kafka, which needs Java 17 or later: %w\n%s", err, out)
		}
		cl.nodes = append(cl.nodes, &node{address: address, args: slices.Concat(java, []string{"kafka.Kafka", file})})
	}
	return nil
}

// start starts all nodes, and waits until they respond to requests. They are killed when ctx ends.
// It records the startup time, and forgets earlier JVM warm-ups, which new processes must repeat.
func (cl *cluster) start(ctx context.Context) error {
	began := time.Now()
	for _, n := range cl.nodes {
		cmd, exited := command(ctx, n.args...), make(chan struct{})
		n.log = &harness.Output{}
		cmd.Stdout, cmd.Stderr = n.log, n.log
		cmd.Env = append(os.Environ(), cl.store.environment()...)
		if err := n.namespace.do(cmd.Start); err != nil {
			return err
		}
		n.cmd, n.exited = cmd, exited
		go func() {
			_ = cmd.Wait() // the log says more
			close(exited)
		}()
	}
	timeout := time.After(nodeTimeout)
	for _, n := range cl.nodes {
		for !n.responds(cl.ca) {
			select {
			case <-n.exited:
				return fmt.Errorf("the node at %s has exited:\n%s", n.address, n.log)
			case <-timeout:
				return fmt.Errorf("the node at %s does not respond after %v:\n%s", n.address, nodeTimeout, n.log)
			case <-time.After(10 * time.Millisecond):
			}
		}
	}
	cl.startTime, cl.warmUps = time.Since(began), nil
	return nil
}

// responds reports whether a node responds to a Metadata request with at least one broker. It sends the request by
// hand, because a client library's backoff would distort the measured startup time.
func (n *node) responds(ca caCertificate) bool {
	conn, err := n.namespace.dial(context.Background(), "tcp", n.address)
	if err != nil {
		return false
	}
	host, _, _ := net.SplitHostPort(n.address)
	conn = ca.secure(conn, host)
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(time.Second))
	// Size, key 3, version 1, correlation id, no client id, no topics.
	if _, err := conn.Write([]byte{0, 0, 0, 14, 0, 3, 0, 1, 0, 0, 0, 1, 0xff, 0xff, 0, 0, 0, 0}); err != nil {
		return false
	}
	var response [12]byte // size, correlation id, number of brokers
	_, err = io.ReadFull(conn, response[:])
	return err == nil && binary.BigEndian.Uint32(response[8:]) > 0
}

// restart stops the nodes gracefully and starts them again. It then pauses for settleTime, so that the background tasks
// that follow a start can finish.
func (cl *cluster) restart(ctx context.Context, settleTime time.Duration) error {
	for _, n := range cl.nodes {
		_ = n.cmd.Process.Signal(syscall.SIGTERM) // it may have exited
		select {
		case <-n.exited:
		case <-time.After(nodeTimeout):
			return fmt.Errorf("the node at %s still runs %v after SIGTERM:\n%s", n.address, nodeTimeout, n.log)
		}
	}
	if err := cl.start(ctx); err != nil {
		return err
	}
	select {
	case <-ctx.Done():
	case <-time.After(settleTime):
	}
	return ctx.Err()
}

// syncFile writes a file's dirty pages to the disk.
func syncFile(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	return f.Sync()
}

// eachFile calls do with the path of each file of the cluster.
func (cl *cluster) eachFile(do func(path string) error) error {
	return filepath.WalkDir(cl.dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			err = do(path)
		}
		if errors.Is(err, fs.ErrNotExist) { // a node has removed the file
			return nil
		}
		return err
	})
}

// close kills the nodes, and removes their files.
func (cl *cluster) close() {
	for _, n := range cl.nodes {
		if n.cmd != nil {
			_ = n.cmd.Process.Kill() // it may have exited
			<-n.exited
		}
	}
	cl.store.close()
	cl.network.close()
	_ = os.RemoveAll(cl.dir)
}
