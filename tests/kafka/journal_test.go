package kafka

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	rdkafka "github.com/confluentinc/confluent-kafka-go/v2/kafka"
	"github.com/twmb/franz-go/pkg/kgo"
)

// revokeTime is how long a member takes to give up partitions. A server that does not wait for it causes an overlap in
// the journal. It is also in java/JournalMember.java.
const revokeTime = 2 * heartbeat

// journalMember is a member as in members_test.go that also writes its callbacks to a journal, with lines such as
// "java-1 assigned orders-0". All members of a group append to one file, so its lines have the order of the callbacks.
// A member starts with the arguments below. The settings have Kafka's names, and a topic that begins with ^ is a
// pattern.
//
//	SERVERS JOURNAL TOPIC SETTING=VALUE...
type journalMember struct {
	servers, topic string
	journal        *os.File
	settings       map[string]string
}

// journalDriver returns the command line of a journalMember that uses a client.
func journalDriver(client string) driver {
	if java, ok := clientNamed(client).client.(javaClient); ok {
		return java.withClass("JournalMember")
	}
	return driver{os.Args[0], "journal", client}
}

// runJournalMember runs a member in the test program. Its first argument is the name of the client.
func runJournalMember(args []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	journal, err := os.OpenFile(args[2], os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	m := journalMember{servers: args[1], topic: args[3], journal: journal, settings: map[string]string{}}
	for _, setting := range args[4:] {
		name, value, _ := strings.Cut(setting, "=")
		m.settings[name] = value
	}
	if args[0] == "franz-go" {
		return m.franz(ctx)
	}
	return m.librdkafka(ctx)
}

func (m journalMember) note(kind, topic string, partition int32) {
	if _, err := fmt.Fprintf(m.journal, "%s %s %s-%d\n", m.settings["client.id"], kind, topic, partition); err != nil {
		log.Fatal(err)
	}
}

func (m journalMember) franz(ctx context.Context) error {
	cl, err := kgo.NewClient(m.franzOptions()...)
	if err != nil {
		return err
	}
	defer cl.Close()
	for ctx.Err() == nil {
		fetches := cl.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		for r := range fetches.RecordsAll() {
			fmt.Printf("%s\n", r.Value)
			cl.MarkCommitRecords(r)
		}
		cl.AllowRebalance()
	}
	return nil
}

func (m journalMember) franzOptions() []kgo.Opt {
	opts := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(m.servers, ",")...), kgo.ClientID(m.settings["client.id"]), kgo.MetadataMinAge(heartbeat),
		kgo.ConsumerGroup(m.settings["group.id"]), kgo.ConsumeTopics(m.topic), kgo.AutoCommitMarks(), kgo.AutoCommitInterval(heartbeat),
		kgo.OnPartitionsAssigned(m.franzCallback("assigned")), kgo.OnPartitionsRevoked(m.franzCallback("revoked")),
		kgo.OnPartitionsLost(m.franzCallback("lost")), kgo.BlockRebalanceOnPoll(), kgo.HeartbeatInterval(heartbeat),
	}
	if m.settings["group.protocol"] == "consumer" {
		opts = append(opts, kgo.ServerSideBalancer())
	}
	if m.settings["group.remote.assignor"] == "range" || m.settings["partition.assignment.strategy"] == "range" {
		opts = append(opts, kgo.Balancers(kgo.RangeBalancer()))
	}
	if instance := m.settings["group.instance.id"]; instance != "" {
		opts = append(opts, kgo.InstanceID(instance))
	}
	if strings.HasPrefix(m.topic, "^") {
		opts = append(opts, kgo.ConsumeRegex())
	}
	return opts
}

func (m journalMember) franzCallback(kind string) func(context.Context, *kgo.Client, map[string][]int32) {
	return func(ctx context.Context, cl *kgo.Client, topics map[string][]int32) {
		if kind == "revoked" && len(topics) > 0 {
			time.Sleep(revokeTime)
			if err := cl.CommitMarkedOffsets(ctx); err != nil { // as the default callback does
				log.Print(err)
			}
		}
		for topic, indexes := range topics {
			for _, index := range indexes {
				m.note(kind, topic, index)
			}
		}
	}
}

func (m journalMember) librdkafka(ctx context.Context) error {
	settings := rdkafka.ConfigMap{
		"bootstrap.servers": m.servers, "auto.offset.reset": "earliest", "auto.commit.interval.ms": int(heartbeat.Milliseconds()),
		"enable.auto.offset.store": false, // otherwise it can commit a record that the member has not printed
	}
	for name, value := range m.settings {
		settings[name] = value
	}
	c, err := rdkafka.NewConsumer(&settings)
	if err != nil {
		return err
	}
	if err := c.Subscribe(m.topic, m.librdkafkaCallback); err != nil {
		return err
	}
	for ctx.Err() == nil {
		switch e := c.Poll(int(heartbeat.Milliseconds())).(type) {
		case *rdkafka.Message:
			fmt.Printf("%s\n", e.Value)
			_, _ = c.StoreMessage(e) // fails if the member has lost the partition
		case rdkafka.Error:
			log.Print(e)
		}
	}
	return c.Close()
}

func (m journalMember) librdkafkaCallback(c *rdkafka.Consumer, event rdkafka.Event) error {
	var kind string
	var changed []rdkafka.TopicPartition
	switch e := event.(type) {
	case rdkafka.AssignedPartitions:
		kind, changed = "assigned", e.Partitions
	case rdkafka.RevokedPartitions:
		time.Sleep(revokeTime)
		kind, changed = "revoked", e.Partitions
		if c.AssignmentLost() {
			kind = "lost"
		}
	}
	for _, p := range changed {
		m.note(kind, *p.Topic, p.Partition)
	}
	return nil
}
