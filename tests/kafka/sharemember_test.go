package kafka

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"

	"github.com/twmb/franz-go/pkg/kgo"
)

// shareMember is a member of a share group, whose topic has the same name. java/ShareMember.java and
// driver/share_member.py are the same program for other clients. A member starts with the arguments below, and stops
// cleanly on SIGTERM.
//
//	SERVERS JOURNAL GROUP NAME
//
// All members of a group append to one journal, with lines such as "java-1 delivered 2@17" for partition 2 and offset
// 17:
//
//	polling    the member is about to poll; the line has no record
//	delivered  a poll has returned the record
//	processed  the member is about to accept the record
//	accepted   the server has confirmed the acceptance
//	renewed    the server has confirmed the renewal of the record's lock
type shareMember struct {
	name    string
	journal *os.File
	client  *kgo.Client

	mu      sync.Mutex
	results kgo.ShareAckResults // since the last flush
}

// The offset of a record modulo jobKinds says what a member with explicit acknowledgements does. It accepts the other
// records at once.
const (
	jobKinds = 20

	rejectedJob = 3 // it rejects the record
	failingJob  = 5 // it releases the record each time
	flakyJob    = 7 // it releases the record after its first delivery
	slowJob     = 9 // it renews the lock first, if its client can
)

// runShareMember runs a member with franz-go in the test program.
func runShareMember(args []string) (err error) {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	m := &shareMember{name: args[3]}
	if m.journal, err = os.OpenFile(args[1], os.O_WRONLY|os.O_APPEND, 0); err != nil {
		return err
	}
	m.client, err = kgo.NewClient(kgo.SeedBrokers(strings.Split(args[0], ",")...), kgo.ClientID(m.name), kgo.MetadataMinAge(heartbeat),
		kgo.ShareGroup(args[2]), kgo.ConsumeTopics(args[2]), kgo.ShareMaxRecords(10), kgo.ShareAckCallback(m.collect))
	if err != nil {
		return err
	}
	defer m.client.Close()
	for ctx.Err() == nil {
		m.write("polling", "-")
		fetches := m.client.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		m.process(ctx, fetches.Records())
	}
	return nil
}

func (m *shareMember) process(ctx context.Context, records []*kgo.Record) {
	var renewed, accepted []*kgo.Record
	for _, r := range records {
		m.note("delivered", r)
		if r.Offset%jobKinds == slowJob {
			r.Ack(kgo.AckRenew)
			renewed = append(renewed, r)
		}
	}
	m.flush(ctx, "renewed", renewed)
	for _, r := range records {
		switch job := r.Offset % jobKinds; {
		case job == rejectedJob:
			r.Ack(kgo.AckReject)
		case job == failingJob, job == flakyJob && r.DeliveryCount() == 1:
			r.Ack(kgo.AckRelease)
		default:
			m.note("processed", r)
			r.Ack(kgo.AckAccept)
			accepted = append(accepted, r)
		}
	}
	m.flush(ctx, "accepted", accepted)
}

func (m *shareMember) collect(_ *kgo.Client, results kgo.ShareAckResults) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.results = append(m.results, results...)
}

// flush sends the acknowledgements, and notes the records of the partitions for which the server has confirmed all of
// them.
func (m *shareMember) flush(ctx context.Context, kind string, records []*kgo.Record) {
	if m.client.FlushAcks(ctx) != nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	answered, failed := map[int32]bool{}, map[int32]bool{}
	for _, result := range m.results {
		answered[result.Partition] = true
		if result.Err != nil {
			log.Print(result.Err)
			failed[result.Partition] = true
		}
	}
	m.results = nil
	for _, r := range records {
		if answered[r.Partition] && !failed[r.Partition] {
			m.note(kind, r)
		}
	}
}

func (m *shareMember) note(kind string, r *kgo.Record) {
	m.write(kind, fmt.Sprint(r.Partition, "@", r.Offset))
}

func (m *shareMember) write(kind, record string) {
	if _, err := fmt.Fprintln(m.journal, m.name, kind, record); err != nil {
		log.Fatal(err)
	}
}
