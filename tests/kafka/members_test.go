package kafka

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/IBM/sarama"
	rdkafka "github.com/confluentinc/confluent-kafka-go/v2/kafka"
	kafkago "github.com/segmentio/kafka-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Each member of a group is a process, so that tests can kill and stall it. It prints the value of each record as a line, and
// then commits it. SIGTERM stops it cleanly.

// heartbeat is the time between two heartbeats, commits and fetches of a member.
const heartbeat = 200 * time.Millisecond

// membership has the settings of a member. The group and its topic have the same name.
type membership struct {
	servers []string
	name    string
	session time.Duration
}

// command returns the process of a member. For Go's clients, this is the test program: see runMember.
func (m membership) command(client string) *exec.Cmd {
	servers, session := strings.Join(m.servers, ","), fmt.Sprint(m.session.Milliseconds())
	switch client {
	case "kcat":
		args := []string{"-b", servers, "-u", "-E"}
		for name, value := range m.librdkafka() {
			args = append(args, "-X", fmt.Sprint(name, "=", value))
		}
		return exec.Command("kcat", append(args, "-G", m.name, m.name)...)
	case "kafkajs":
		return exec.Command("node", "kafkajs.js", servers, "member", m.name, session)
	}
	return exec.Command(os.Args[0], "member", client, servers, m.name, session)
}

// runMember runs a member with the arguments from command.
func runMember(args []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	millis, err := strconv.Atoi(args[3])
	if err != nil {
		return err
	}
	m := membership{strings.Split(args[1], ","), args[2], time.Duration(millis) * time.Millisecond}
	return map[string]func(context.Context) error{
		"franz-go": m.franz, "sarama": m.sarama, "kafka-go": m.segmentio, "confluent-kafka-go": m.confluent,
	}[args[0]](ctx)
}

// franz rebalances cooperatively, which is its default.
func (m membership) franz(ctx context.Context) error {
	cl, err := kgo.NewClient(kgo.SeedBrokers(m.servers...), kgo.ConsumerGroup(m.name), kgo.ConsumeTopics(m.name), kgo.AutoCommitMarks(),
		kgo.SessionTimeout(m.session), kgo.HeartbeatInterval(heartbeat), kgo.AutoCommitInterval(heartbeat), kgo.BlockRebalanceOnPoll())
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

func (m membership) sarama(ctx context.Context) error {
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Interval = heartbeat
	config.Consumer.Group.Session.Timeout = m.session
	config.Consumer.Group.Heartbeat.Interval = heartbeat
	g, err := sarama.NewConsumerGroup(m.servers, m.name, config)
	if err != nil {
		return err
	}
	for ctx.Err() == nil {
		if err := g.Consume(ctx, []string{m.name}, saramaPrinter{}); err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
	}
	return g.Close()
}

type saramaPrinter struct{}

func (saramaPrinter) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (saramaPrinter) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (saramaPrinter) ConsumeClaim(s sarama.ConsumerGroupSession, c sarama.ConsumerGroupClaim) error {
	for r := range c.Messages() {
		fmt.Printf("%s\n", r.Value)
		s.MarkMessage(r, "")
	}
	return nil
}

func (m membership) segmentio(ctx context.Context) error {
	in := kafkago.NewReader(kafkago.ReaderConfig{
		Brokers: m.servers, GroupID: m.name, Topic: m.name, SessionTimeout: m.session, HeartbeatInterval: heartbeat,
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

func (m membership) librdkafka() rdkafka.ConfigMap {
	return rdkafka.ConfigMap{
		"auto.offset.reset": "earliest", "session.timeout.ms": int(m.session.Milliseconds()),
		"heartbeat.interval.ms": int(heartbeat.Milliseconds()), "auto.commit.interval.ms": int(heartbeat.Milliseconds()),
	}
}

func (m membership) confluent(ctx context.Context) error {
	config := m.librdkafka()
	config["bootstrap.servers"], config["group.id"] = strings.Join(m.servers, ","), m.name
	config["partition.assignment.strategy"], config["enable.auto.offset.store"] = "cooperative-sticky", false
	c, err := rdkafka.NewConsumer(&config)
	if err != nil {
		return err
	}
	for err = c.Subscribe(m.name, nil); err == nil && ctx.Err() == nil; {
		if r, err := c.ReadMessage(heartbeat); err == nil {
			fmt.Printf("%s\n", r.Value)
			_, _ = c.StoreMessage(r) // fails if the member has lost the partition
		}
	}
	return errors.Join(err, c.Close())
}
