package kafka

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	kafkago "github.com/segmentio/kafka-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Each member of a group is a process, so that tests can kill and stall it. It prints the value of each record as a
// line, and then commits it. SIGTERM stops it cleanly.

// heartbeat is the time between two heartbeats, commits and fetches of a member.
const heartbeat = 200 * time.Millisecond

// membership has the settings of a member. The group and its topic have the same name.
type membership struct {
	servers   []string
	name      string
	session   time.Duration
	isolation string // a client without transactions ignores it
}

// The values of isolation.level.
const (
	committedLevel   = "read_committed"
	uncommittedLevel = "read_uncommitted"
)

// command returns the process of a member that uses a client.
func (m membership) command(name string) *exec.Cmd {
	return clientNamed(name).client.member(m)
}

func (franz) member(m membership) *exec.Cmd {
	return driver{os.Args[0], "member", "franz-go"}.member(m)
}
func (segmentio) member(m membership) *exec.Cmd {
	return driver{os.Args[0], "member", "kafka-go"}.member(m)
}

func (kcat) member(m membership) *exec.Cmd {
	cmd, _ := runKcat(context.Background(), m.servers, "-u", "-E", "-X", "auto.offset.reset=earliest", "-X",
		"isolation.level="+m.isolation)
	for name, value := range map[string]time.Duration{
		"session.timeout": m.session, "heartbeat.interval": heartbeat, "auto.commit.interval": heartbeat,
	} {
		cmd.Args = append(cmd.Args, "-X", fmt.Sprint(name, ".ms=", value.Milliseconds()))
	}
	cmd.Args = append(cmd.Args, "-G", m.name, m.name)
	return cmd
}

// runMember runs a member in the test program. Its arguments are the name of the client, and the arguments of a driver.
func runMember(args []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	millis, err := strconv.Atoi(args[4])
	if err != nil {
		return err
	}
	m := membership{strings.Split(args[1], ","), args[3], time.Duration(millis) * time.Millisecond, args[5]}
	return map[string]func(context.Context) error{"franz-go": m.franz, "kafka-go": m.segmentio}[args[0]](ctx)
}

// franz rebalances cooperatively, which is its default.
func (m membership) franz(ctx context.Context) error {
	isolation := readCommitted
	if m.isolation == uncommittedLevel {
		isolation = kgo.FetchIsolationLevel(kgo.ReadUncommitted())
	}
	cl, err := kgo.NewClient(kgo.SeedBrokers(m.servers...), kgo.ConsumerGroup(m.name), kgo.ConsumeTopics(m.name), kgo.AutoCommitMarks(), isolation,
		kgo.SessionTimeout(m.session), kgo.HeartbeatInterval(heartbeat), kgo.AutoCommitInterval(heartbeat),
		kgo.BlockRebalanceOnPoll())
	if err != nil {
		return err
	}
	defer cl.Close()
	for ctx.Err() == nil {
		for r := range cl.PollFetches(ctx).RecordsAll() {
			fmt.Printf("%s\n", r.Value)
			cl.MarkCommitRecords(r)
		}
		cl.AllowRebalance()
	}
	return nil
}

func (m membership) segmentio(ctx context.Context) error {
	isolation := kafkago.ReadCommitted
	if m.isolation == uncommittedLevel {
		isolation = kafkago.ReadUncommitted
	}
	in := kafkago.NewReader(kafkago.ReaderConfig{
		Brokers: m.servers, GroupID: m.name, Topic: m.name, IsolationLevel: isolation, SessionTimeout: m.session, HeartbeatInterval: heartbeat,
		CommitInterval: heartbeat, MaxWait: time.Second, JoinGroupBackoff: heartbeat, RebalanceTimeout: 10 * time.Second,
	})
	for ctx.Err() == nil {
		r, err := in.FetchMessage(ctx)
		if err == nil {
			fmt.Printf("%s\n", r.Value)
			err = in.CommitMessages(context.Background(), r)
		}
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
	}
	return in.Close()
}
