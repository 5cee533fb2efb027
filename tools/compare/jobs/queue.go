//go:build linux

package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const workers, keys, valueSize = 64, 10_000, 100

// value returns the value of job or record n.
func value(n int) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 0, valueSize), uint64(n))[:valueSize]
}

func numberOf(value []byte) int { return int(binary.BigEndian.Uint64(value)) }

// A worker calls run for one job at a time until ctx ends. After each job, it waits until the server has confirmed the
// acknowledgement.
type worker func(ctx context.Context, run func(value []byte))

// drain returns the jobs per second at which the workers finish n jobs, not counting the first tenth, during which
// they start. It checks that each job runs once, and after the job that previous names, if any.
func drain(n int, previous map[int]int, newWorker func() worker) float64 {
	ran, done := make([]atomic.Bool, n), atomic.Int64{}
	marks := make(chan time.Time, 2)
	run := func(value []byte) {
		job := numberOf(value)
		if before, ok := previous[job]; ok && !ran[before].Load() {
			fail("job %d ran before job %d, which has the same key", job, before)
		}
		if ran[job].Swap(true) {
			fail("job %d ran twice", job)
		}
		if count := int(done.Add(1)); count == n/10 || count == n {
			marks <- time.Now()
		}
	}
	var all []worker
	for range workers {
		all = append(all, newWorker())
	}
	syscall.Sync()
	ctx, stop := context.WithCancel(forever)
	var working sync.WaitGroup
	for _, w := range all {
		working.Go(func() { w(ctx, run) })
	}
	defer time.AfterFunc(5*time.Minute, func() { fail("only %d of %d jobs ran", done.Load(), n) }).Stop()
	began, ended := <-marks, <-marks
	stop()
	working.Wait()
	return float64(n-n/10) / ended.Sub(began).Seconds()
}

// zueQueue measures a share group. The jobs have the same random keys with and without order.
func zueQueue(ordered bool, newWorker func(*cluster) worker) float64 {
	c := startZue(1)
	defer c.close()
	producer := c.connect()
	configure := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "workers",
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
			{Name: "share.auto.offset.reset", Value: new("earliest")},
			{Name: "share.order.by.key", Value: new(fmt.Sprint(ordered))},
		},
	}}}
	check(kerr.ErrorForCode(must(configure.RequestWith(forever, producer)).Resources[0].ErrorCode))
	random, last, previous := rand.New(rand.NewPCG(1, 1)), map[int]int{}, map[int]int{}
	var batch []*kgo.Record
	for job := range *jobs {
		key := random.IntN(keys)
		if before, ok := last[key]; ok && ordered {
			previous[job] = before
		}
		last[key] = job
		batch = append(batch, kgo.KeySliceRecord(fmt.Append(nil, "key-", key), value(job)))
		if len(batch) == 100 || job == *jobs-1 {
			check(producer.ProduceSync(forever, batch...).FirstErr())
			batch = nil
		}
	}
	return drain(*jobs, previous, func() worker { return newWorker(c) })
}

// fetchingWorker sends each acknowledgement with its request for the next job, as the worker for PostgreSQL does
// with its commit. The response confirms the acknowledgement.
func fetchingWorker(c *cluster) worker {
	topic := must(c.admin.ListTopics(forever, "jobs"))["jobs"].ID
	conn := must(net.Dial("tcp", "127.0.0.1:"+c.ports[0]))
	request := kmsg.NewPtrShareFetchRequest()
	request.Version, request.GroupID, request.MemberID = 1, new("workers"), new(conn.LocalAddr().String())
	request.MaxWaitMillis, request.MaxBytes, request.MaxRecords = 500, 1<<20, 1
	request.Topics = []kmsg.ShareFetchRequestTopic{{TopicID: topic, Partitions: make([]kmsg.ShareFetchRequestTopicPartition, 1)}}
	acks := &request.Topics[0].Partitions[0].AcknowledgementBatches
	in, format, buffer := bufio.NewReader(conn), kmsg.NewRequestFormatter(), []byte(nil)
	return func(ctx context.Context, run func([]byte)) {
		defer conn.Close()
		for ; ctx.Err() == nil || len(*acks) > 0; request.ShareSessionEpoch++ {
			buffer = format.AppendRequest(buffer[:0], request, 0)
			must(conn.Write(buffer))
			const header = 9 // the length, the correlation id, and no tagged fields
			length := 4 + int(binary.BigEndian.Uint32(must(in.Peek(4))))
			buffer = slices.Grow(buffer[:0], length)[:length]
			must(io.ReadFull(in, buffer))
			response := kmsg.ShareFetchResponse{Version: request.Version}
			check(cmp.Or(response.ReadFrom(buffer[header:]), kerr.ErrorForCode(response.ErrorCode)))
			*acks = nil
			for _, t := range response.Topics {
				p := &t.Partitions[0]
				check(cmp.Or(kerr.ErrorForCode(p.ErrorCode), kerr.ErrorForCode(p.AcknowledgeErrorCode)))
				if len(p.AcquiredRecords) == 0 {
					continue
				}
				offset := p.AcquiredRecords[0].FirstOffset
				fetched, _ := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{Offset: offset},
					&kmsg.FetchResponseTopicPartition{RecordBatches: p.Records}, nil, nil)
				check(fetched.Err)
				run(fetched.Records[0].Value)
				*acks = []kmsg.ShareFetchRequestTopicPartitionAcknowledgementBatch{
					{FirstOffset: offset, LastOffset: offset, AcknowledgeTypes: []int8{int8(kgo.AckAccept)}},
				}
			}
		}
	}
}

// franzWorker is franz-go's share consumer, which confirms an acknowledgement only with a request of its own.
func franzWorker(c *cluster) worker {
	client := c.connect(kgo.ShareGroup("workers"), kgo.ConsumeTopics("jobs"), kgo.ShareMaxRecords(1), kgo.ShareMaxRecordsStrict(),
		kgo.ShareAckCallback(func(_ *kgo.Client, r kgo.ShareAckResults) { check(r.Error()) }))
	return func(ctx context.Context, run func([]byte)) {
		for ctx.Err() == nil {
			fetches := client.PollFetches(ctx)
			if ctx.Err() == nil {
				check(fetches.Err())
			}
			for r := range fetches.RecordsAll() {
				run(r.Value)
				r.Ack(kgo.AckAccept)
				check(client.FlushAcks(forever))
			}
		}
	}
}

// natsQueue measures a pull consumer of JetStream. Only a stream with work-queue retention has durable
// acknowledgements, because it deletes the message before it confirms one.
func natsQueue(durable bool) float64 {
	dir, port, n := must(os.MkdirTemp(scratch, "nats")), freePorts(1)[0], *jobs/4
	defer os.RemoveAll(dir)
	conf := filepath.Join(dir, "nats.conf")
	check(os.WriteFile(conf, fmt.Appendf(nil, "listen: 127.0.0.1:%s\njetstream { store_dir: %q, sync_interval: always }\n", port, dir), 0o600))
	defer start(syscall.SIGKILL, nil, "nats-server", "-c", conf).stop()
	connect := func() (conn *nats.Conn) {
		await("NATS", func() (err error) {
			conn, err = nats.Connect("127.0.0.1:"+port, nats.NoReconnect())
			return err
		})
		return conn
	}
	js := must(connect().JetStream(nats.MaxWait(time.Minute)))
	stream := nats.StreamConfig{Name: "jobs", Storage: nats.FileStorage}
	if durable {
		stream.Retention = nats.WorkQueuePolicy
	}
	must(js.AddStream(&stream))
	for job := range n {
		must(js.PublishAsync("jobs", value(job)))
		if job%1000 == 999 || job == n-1 {
			<-js.PublishAsyncComplete()
		}
	}
	must(js.AddConsumer("jobs", &nats.ConsumerConfig{Durable: "workers", AckPolicy: nats.AckExplicitPolicy}))
	return drain(n, nil, func() worker {
		conn := connect()
		inbox := nats.NewInbox()
		deliveries := must(conn.SubscribeSync(inbox))
		// Like franz-go, the worker asks for its next job when it gets one. The library's Fetch would also subscribe
		// and unsubscribe for each job.
		pull := func() { check(conn.PublishRequest("$JS.API.CONSUMER.MSG.NEXT.jobs.workers", inbox, []byte("1"))) }
		return func(ctx context.Context, run func([]byte)) {
			for pull(); ; {
				m, err := deliveries.NextMsgWithContext(ctx)
				if errors.Is(err, context.Canceled) {
					return
				}
				check(err)
				check(expect(len(m.Data) == valueSize, "NATS sent a status instead of a job: %v", m.Header))
				pull()
				run(m.Data)
				must(conn.Request(m.Reply, []byte("+ACK"), time.Minute))
			}
		}
	})
}

// claim takes the oldest job that no other transaction has. The job returns unless the transaction commits.
const claim = `DELETE FROM jobs WHERE ctid = (SELECT ctid FROM jobs ORDER BY id FOR UPDATE SKIP LOCKED LIMIT 1) RETURNING value`

// postgresQueue measures a table of jobs. A worker's transaction stays open while its job runs, so a job costs one
// commit, which shares its round trip with the next claim.
func postgresQueue() float64 {
	dir, port, n := must(os.MkdirTemp(scratch, "postgres")), freePorts(1)[0], *jobs/4
	defer os.RemoveAll(dir)
	var user *syscall.Credential
	if os.Getuid() == 0 { // PostgreSQL refuses to run as root
		const nobody = 65534
		user = &syscall.Credential{Uid: nobody, Gid: nobody}
		check(os.Chown(dir, nobody, nobody))
	}
	initdb := exec.Command("initdb", "--no-sync", "--no-locale", "--auth=trust", "--username=postgres", dir)
	initdb.Dir, initdb.SysProcAttr = dir, &syscall.SysProcAttr{Credential: user}
	out, err := initdb.CombinedOutput()
	check(expect(err == nil, "initdb: %v\n%s", err, out))
	defer start(syscall.SIGQUIT, user, "postgres", "-D", dir, "-h", "127.0.0.1", "-p", port, "-k", "",
		"--fsync=on", "--synchronous_commit=on").stop()
	connect := func() (conn *pgx.Conn) { // pgx prepares each statement once
		await("PostgreSQL", func() (err error) {
			conn, err = pgx.Connect(forever, "host=127.0.0.1 user=postgres dbname=postgres sslmode=disable port="+port)
			return err
		})
		return conn
	}
	admin := connect()
	defer admin.Close(forever)
	must(admin.Exec(forever, "CREATE TABLE jobs (id bigint PRIMARY KEY, value bytea NOT NULL)"))
	must(admin.CopyFrom(forever, pgx.Identifier{"jobs"}, []string{"id", "value"},
		pgx.CopyFromSlice(n, func(job int) ([]any, error) { return []any{job, value(job)}, nil })))
	must(admin.Exec(forever, "VACUUM ANALYZE jobs"))
	rate := drain(n, nil, func() worker {
		conn := connect()
		must(conn.Exec(forever, "BEGIN"))
		return func(_ context.Context, run func([]byte)) {
			defer conn.Close(forever)
			for {
				var job []byte
				var batch pgx.Batch
				batch.Queue("COMMIT AND CHAIN")
				batch.Queue(claim).QueryRow(func(row pgx.Row) error { return row.Scan(&job) })
				err := conn.SendBatch(forever, &batch).Close()
				if errors.Is(err, pgx.ErrNoRows) {
					return
				}
				check(err)
				run(job)
			}
		}
	})
	var left int
	check(admin.QueryRow(forever, "SELECT count(*) FROM jobs").Scan(&left))
	check(expect(left == 0, "PostgreSQL still has %d jobs", left))
	return rate
}
