//go:build linux

package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// process is a running server.
type process struct {
	pid  int
	stop func() // waits for the exit
}

var processes sync.Map // has each running *process as a key

// start runs a server that the signal kill stops at once. The run fails if the server exits by itself.
func start(kill syscall.Signal, user *syscall.Credential, args ...string) *process {
	var output strings.Builder
	cmd, exited := exec.Command(args[0], args[1:]...), make(chan struct{})
	cmd.Stdout, cmd.Stderr = &output, &output
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: kill, Credential: user, Setpgid: true}
	check(cmd.Start())
	p := &process{pid: cmd.Process.Pid}
	p.stop = func() {
		processes.Delete(p)
		_ = cmd.Process.Signal(kill) // it may have exited
		<-exited
	}
	processes.Store(p, nil)
	go func() {
		err := cmd.Wait()
		close(exited)
		if _, unexpected := processes.Load(p); unexpected {
			fail("%s has exited: %v\n%s", args[0], err, &output)
		}
	}()
	return p
}

func cleanUp() {
	for p := range processes.Range {
		p.(*process).stop()
	}
	_ = os.RemoveAll(scratch)
}

// freePorts returns n different ports of 127.0.0.1.
func freePorts(n int) (ports []string) {
	for range n {
		l := must(net.Listen("tcp", "127.0.0.1:0"))
		defer l.Close()
		ports = append(ports, strconv.Itoa(l.Addr().(*net.TCPAddr).Port))
	}
	return ports
}

// cluster is Zue with its default settings, and the topic "jobs", which has one partition.
type cluster struct {
	dir     string
	ports   []string
	nodes   []*process
	clients []*kgo.Client
	admin   *kadm.Client
}

func startZue(size int) *cluster {
	c := &cluster{dir: must(os.MkdirTemp(scratch, "zue")), ports: freePorts(size), nodes: make([]*process, size)}
	conf, role := "", "leader"
	for i, port := range c.ports {
		conf += fmt.Sprintf("node %d 127.0.0.1 %s %s\n", i+1, port, role)
		role = "follower"
	}
	check(os.WriteFile(filepath.Join(c.dir, "cluster.conf"), []byte(conf), 0o600))
	for i := range size {
		c.startNode(i)
	}
	c.awaitReady()
	c.admin = kadm.NewClient(c.connect())
	must(c.admin.CreateTopic(forever, 1, -1, nil, "jobs"))
	return c
}

func (c *cluster) startNode(i int) {
	id := strconv.Itoa(i + 1)
	args := []string{*server, c.ports[i], filepath.Join(c.dir, id)}
	if len(c.nodes) > 1 {
		args = append(args, filepath.Join(c.dir, "cluster.conf"), id)
	}
	c.nodes[i] = start(syscall.SIGKILL, nil, append(args, "--listen", "127.0.0.1", "--pprof")...)
}

func (c *cluster) awaitReady() {
	for i := range c.nodes {
		await("a ready node", func() error {
			_, err := c.get(i, "/readyz")
			return err
		})
	}
}

// connect returns a client with short pauses between retries, so that they add little to the time of a failover.
func (c *cluster) connect(opts ...kgo.Opt) *kgo.Client {
	var seeds []string
	for _, port := range c.ports {
		seeds = append(seeds, "127.0.0.1:"+port)
	}
	client := must(kgo.NewClient(slices.Concat([]kgo.Opt{
		kgo.SeedBrokers(seeds...), kgo.DefaultProduceTopic("jobs"), kgo.ProducerLinger(0),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.FetchMaxWait(500 * time.Millisecond),
		kgo.MetadataMinAge(50 * time.Millisecond), kgo.RetryBackoffFn(func(int) time.Duration { return 50 * time.Millisecond }),
	}, opts)...))
	c.clients = append(c.clients, client)
	return client
}

func (c *cluster) close() {
	var closing sync.WaitGroup
	for _, client := range c.clients {
		closing.Go(client.Close)
	}
	closing.Wait()
	for _, n := range c.nodes {
		n.stop()
	}
	check(os.RemoveAll(c.dir))
}

func (c *cluster) get(node int, path string) ([]byte, error) {
	response, err := http.Get("http://127.0.0.1:" + c.ports[node] + path)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s: %s: %s", path, response.Status, body)
	}
	return body, err
}

// leader returns the index of the leader.
func (c *cluster) leader() (index int) {
	await("a leader", func() error {
		noTopics := kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{}}
		index = int(must(noTopics.RequestWith(forever, c.clients[0])).ControllerID) - 1
		return expect(index >= 0, "the cluster has none")
	})
	return index
}

// memory returns the leader's anonymous RSS, and then its heap after a garbage collection, both in MiB.
func (c *cluster) memory() (resident, heap float64) {
	number := func(label string, text []byte) float64 {
		match := regexp.MustCompile(label + `\s+(\d+)`).FindSubmatch(text)
		check(expect(match != nil, "cannot find %q in the leader's statistics", label))
		return must(strconv.ParseFloat(string(match[1]), 64))
	}
	leader := c.leader()
	resident = number("RssAnon:", must(os.ReadFile(fmt.Sprintf("/proc/%d/status", c.nodes[leader].pid)))) / (1 << 10)
	return resident, number("# HeapAlloc =", must(c.get(leader, "/debug/pprof/heap?gc=1&debug=1"))) / (1 << 20)
}

// expect returns an error unless the condition holds.
func expect(holds bool, format string, args ...any) error {
	if holds {
		return nil
	}
	return fmt.Errorf(format, args...)
}
