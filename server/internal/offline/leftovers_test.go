package offline

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

// sites are a single server and its standby, which share a bucket.
type sites struct {
	running                    // the server of the first site
	dir, standbyDir, bucketDir string
}

// loseStandby adds a standby to the first site, and stops it as soon as it has all records. It returns the global
// offset at which its log ends.
func (s *sites) loseStandby() uint64 {
	t := s.t
	s.standbyDir = t.TempDir()
	backup := replication.Backup{Bucket: bucket.Dir{Path: s.bucketDir}}
	standby := member.Start(t, server.MemberOptions{Dir: s.standbyDir, Join: true, Self: 2, Backup: backup})
	require.NoError(t,
		s.AddNode(t.Context(), api.NewNode{Node: 2, Address: standby.Addr().String(), Standby: true, Force: true}))
	harness.Eventually(t, "a complete standby", func() error {
		st := standby.Status()
		if st.Standby == nil || !st.Standby.Complete || st.EndOffset < s.member.Status().EndOffset {
			return fmt.Errorf("%+v", st)
		}
		return nil
	})
	end := standby.Status().EndOffset
	member.Stop(t, standby)
	return end
}

// promote stops the first site, and promotes the stopped standby. It returns when the new cluster has a backup, and the
// first site has found the mark.
func (s *sites) promote() (promoted running) {
	t := s.t
	s.stop()
	log, err := storage.Open(s.standbyDir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	err = core.Promote(log, catalog.Takeover, catalog.DefaultRetention{}, rand.New(rand.NewPCG(1, 2)), time.Now())
	require.NoError(t, errors.Join(err, log.Close()))
	promoted = startIn(t, s.standbyDir, s.bucketDir)
	promoted.upload("after the promotion")
	_, err = server.StartMember(server.MemberOptions{
		Dir: s.dir, Listener: harness.Listen(t).(server.Listener),
		Backup: replication.Backup{Bucket: bucket.Dir{Path: s.bucketDir}},
	})
	require.ErrorIs(t, err, server.ErrSuperseded)
	return promoted
}

// transaction begins a transaction, and returns functions that append a value to the topic "payments", and that end it.
func (s running) transaction(id string) (add func(value string), end func(kgo.TransactionEndTry)) {
	t := s.t
	c, err := kgo.NewClient(kgo.SeedBrokers(s.member.Addr().String()), kgo.TransactionalID(id),
		kgo.TransactionTimeout(10*time.Minute), kgo.DefaultProduceTopic("payments"))
	require.NoError(t, err)
	t.Cleanup(c.Close)
	require.NoError(t, c.BeginTransaction())
	add = func(value string) { require.NoError(t, c.ProduceSync(t.Context(), kgo.StringRecord(value)).FirstErr()) }
	end = func(how kgo.TransactionEndTry) { require.NoError(t, c.EndTransaction(t.Context(), how)) }
	return add, end
}

// exported returns the records of "leftovers --export", as "zue-client produce --json" reads them.
func exported(t *testing.T, args ...string) (records []recordtext.Record, values []string) {
	for line := range strings.Lines(succeeds(t, append([]string{"leftovers", "--export"}, args...)...)) {
		r, err := new(recordtext.Encoding).ParseJSON([]byte(line), 0)
		require.NoError(t, err)
		records, values = append(records, r), append(values, string(r.Value))
	}
	return records, values
}

func leftoversOf(t *testing.T, args ...string) (report leftoverReport) {
	text := succeeds(t, append([]string{"leftovers", "--json"}, args...)...)
	require.NoError(t, json.Unmarshal([]byte(text), &report))
	return report
}

func TestLeftovers(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	s := &sites{dir: t.TempDir(), bucketDir: t.TempDir()}
	s.running = startIn(t, s.dir, s.bucketDir)
	require.NoError(t, s.CreateTopics(ctx, 1, "payments", "doomed"))
	s.upload("in both")
	add, end := s.transaction("finished")
	add("in both, too")
	end(kgo.TryCommit)
	addSpanning, endSpanning := s.transaction("spanning")
	addSpanning("first half")
	fork := s.loseStandby()

	addSpanning("second half")
	endSpanning(kgo.TryCommit)
	add, end = s.transaction("aborted")
	add("aborted")
	end(kgo.TryAbort)
	add, _ = s.transaction("open")
	add("open")
	require.NoError(t, s.CreateTopics(ctx, 2, "orders"))
	order := client.Record{
		Timestamp: 1234, Key: []byte{0xff}, Value: []byte("order"), Headers: []batch.RecordHeader{{Key: []byte("h")}},
	}
	orders, err := s.Topic(ctx, "orders")
	require.NoError(t, err)
	encoded, err := client.EncodeBatch([]client.Record{order}, batch.CodecNone)
	require.NoError(t, err)
	_, err = orders.Partitions()[1].AppendBatch(ctx, encoded)
	require.NoError(t, err)
	doomed, err := s.Topic(ctx, "doomed")
	require.NoError(t, err)
	_, _, err = doomed.Append(ctx, nil, []byte("deleted"))
	require.NoError(t, err)
	require.NoError(t, s.DeleteTopics(ctx, "doomed"))
	require.NoError(t, s.Remove(ctx, 2)) // with users, several nodes would need a secret
	harness.Eventually(t, "a user", func() error { return s.AddUser(ctx, "root", "a long password") })
	require.Contains(t, fails(t, "leftovers", s.dir, "--from-offset=0"), "stop the server first")
	require.Contains(t, fails(t, "leftovers", s.dir), "--from-offset")
	s.promote().stop()

	check := func(args ...string) {
		records, values := exported(t, args...)
		require.Equal(t, []string{"first half", "second half", "order"}, values)
		require.Equal(t, recordtext.Record{Record: order, Partition: 1}, records[2])
		_, values = exported(t, append(args, "--topic=payments", "--include=open")...)
		require.Equal(t, []string{"first half", "second half", "open"}, values)

		report := leftoversOf(t, args...)
		require.Equal(t, fork, report.FromOffset)
		require.Equal(t, []topicChange{{"orders", "created"}, {"doomed", "deleted"}}, report.TopicChanges)
		require.EqualValues(t, 1, report.Aborted)
		require.EqualValues(t, 1, report.Removed)
		text := succeeds(t, append([]string{"leftovers"}, args...)...)
		require.Regexp(t, `\norders +1 +0 to 0 +1 +1970-01-01T00:00:01Z +1970-01-01T00:00:01Z +committed\n`+
			`payments +0 +1 to 2 +2 .* committed\npayments +0 +4 to 4 +1 .* open\n`, text)
		require.Contains(t, text, "Whatever was revoked is valid again")
	}
	check(s.dir)
	check(s.dir, "--from-offset", fmt.Sprint(fork))
	require.True(t, leftoversOf(t, s.dir).Exact)
	require.Contains(t, fails(t, "leftovers", s.dir, "--from-offset=1000"), "cannot show what the new cluster is missing")
	require.Contains(t, fails(t, "leftovers", s.dir, "--export", "--topic=typo"), "has no such topic")
	require.Contains(t, succeeds(t, "restore", s.dir, t.TempDir()), "permissions that were revoked since")
	require.Contains(t, refused(t, "leftovers", s.dir, "--export", "--topic=__zue_users"), "internal")

	text := succeeds(t, "rejoin", s.dir)
	old, err := filepath.Glob(s.dir + "/old/superseded-*")
	require.NoError(t, err)
	require.Contains(t, text, "cluster add 1 <host:port> --standby")
	require.Contains(t, text, "zue-server leftovers "+old[0]+"\n")
	before, err := os.ReadDir(old[0])
	require.NoError(t, err)
	check(old[0])
	after, err := os.ReadDir(old[0])
	require.NoError(t, err)
	require.Equal(t, fmt.Sprint(before), fmt.Sprint(after))
}

// A node of a cluster can have entries of which it does not know whether a majority has them.
func TestLeftoversThatAreUnconfirmed(t *testing.T) {
	t.Parallel()
	s := &sites{dir: t.TempDir(), bucketDir: t.TempDir()}
	s.running = startIn(t, s.dir, s.bucketDir)
	s.upload("committed")
	s.loseStandby()
	log, err := storage.Open(s.standbyDir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	body := batch.Append(nil, []batch.Record{{Value: []byte("unconfirmed")}}, 1)
	row := batch.Row{Count: 1, Offset: 1, Length: uint32(len(body)), Checksum: batch.Checksum(body)}
	last := log.LastPosition()
	table := batch.AppendTable(nil, []batch.Row{row})
	e := storage.NewEntry(last.Index+1, last.Term, storage.KindBatches, append(table, body...))
	require.NoError(t, errors.Join(log.WriteEntries(e), log.Close()))

	_, values := exported(t, s.standbyDir, "--from-offset=0")
	require.Equal(t, []string{"committed"}, values)
	_, values = exported(t, s.standbyDir, "--from-offset=0", "--include=unconfirmed")
	require.Equal(t, []string{"committed", "unconfirmed"}, values)
}

func TestLeftoversInTieredStorage(t *testing.T) {
	t.Parallel()
	s, dir, _ := startTiered(t, 2)
	harness.Eventually(t, "the removal of the local copies", func() error {
		paths, _ := filepath.Glob(dir + "/*.log")
		for _, path := range paths {
			if data, err := os.ReadFile(path); err != nil || strings.Contains(string(data), "value") {
				return fmt.Errorf("%s: %v", path, err)
			}
		}
		return nil
	})
	s.stop()
	report := leftoversOf(t, dir, "--from-offset=1")
	require.Empty(t, report.Ranges)
	require.EqualValues(t, 1, report.Removed)
	require.Equal(t, []string{"default"}, report.RemovedFrom)
	require.Equal(t, []string{"offsets 1 to 1 of default/0"}, report.Tiered)
}
