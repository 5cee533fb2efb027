//go:build console

package monitoring

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
)

// fault is something that goes wrong in a scene, and the alerts that it must fire.
type fault struct {
	name  string
	nodes int    // default: 1
	conf  string // lines of cluster.conf; default: calm
	disk  string // size of each node's disk; without it, the nodes run in the test's process
	// bucket gives the nodes a bucket. text is what doctor, status and the console then say.
	bucket bool
	text   string
	tune   func(*testing.T, *server.MemberOptions)
	// cause returns nil, or a function that ends the fault.
	cause func(*scene) (end func())
	// reason is the label with which appends fail, if they do. ready says that the nodes serve reads then.
	reason string
	ready  bool
	// shown is a pattern of series, one of which gets a value from least to most. Default: the gauge of the reason.
	shown       string
	least, most float64
	minutes     int // how long the fault lasts for Prometheus: see stretch. Default: 20
	alerts      []string
}

var faults = []fault{
	{name: "appends time out", nodes: 3, conf: calm + "timeout 1000\n", cause: stallFollowers, reason: "timeout"},
	{name: "no file can be created", tune: smallSegments, cause: exhaustFiles, reason: "io_error", ready: true},
	{name: "a disk is stuck", cause: stallDisk, reason: "disk_stuck"},
	{
		name:   "a majority is down",
		nodes:  3,
		cause:  stopMajority,
		reason: "no_leader",
		alerts: []string{"ZueNoLeader", "ZueServerDown"},
	},
	{
		name: "too few nodes are in sync", nodes: 3, conf: calm + "quorum 3\n", cause: stopFollower, reason: "not_in_sync", ready: true,
		alerts: []string{"ZueReplicaNotInSync"},
	},
	{name: "a sync fails", cause: failSync, reason: "log_failed", ready: true},
	{
		name:   "appends fill three disks",
		nodes:  3,
		disk:   "16m",
		cause:  fillLog,
		reason: "disk_full",
		ready:  true,
		alerts: []string{"ZueDiskAlmostFull"},
	},
	{
		name:   "the disks of the followers are full",
		nodes:  3,
		disk:   "16m",
		cause:  fillFollowers,
		reason: "disk_full",
		ready:  true,
	},
	{name: "the disk of an idle server is full", disk: "16m", cause: fillDisk(0), reason: "disk_full", ready: true},
	{
		name:   "a small disk is almost full",
		disk:   "16m",
		cause:  almostFillDisk,
		alerts: []string{"ZueDiskAlmostFull"},
		shown:  "zue_disk_free",
		most:   4 << 20,
	},
	{
		name:    "a disk fills",
		disk:    "16m",
		cause:   fillDisk(8 << 20),
		alerts:  []string{"ZueDiskFull24Hours"},
		shown:   "zue_disk_free",
		most:    8 << 20,
		minutes: 180,
	},
	{
		name:   "a disk is slow",
		cause:  slowDisk,
		alerts: []string{"ZueSlowAppends"},
		shown:  "zue_appended_records",
		least:  1,
	},
	{
		name:   "a record is damaged",
		cause:  damageRecord,
		alerts: []string{"ZueDamaged"},
		shown:  "zue_damaged_reads",
		least:  1,
	},
	{
		name:   "a deadline is missed",
		nodes:  3,
		tune:   shortDeadlines,
		cause:  holdErasure,
		alerts: []string{"ZueErasureOverdue"},
		shown:  "zue_erasure",
		least:  0.001,
	},
	{
		name: "uploads fail", nodes: 3, bucket: true, cause: failUploads, text: "503 SlowDown",
		alerts: []string{"ZueBucketLag", "ZueBucketFails"}, shown: "zue_bucket_lag", least: 1,
	},
	{
		name:   "deletions fail",
		bucket: true,
		cause:  refuseDeletions,
		text:   "403 AccessDenied",
		alerts: []string{"ZueBucketFails"},
		shown:  "zue_bucket_failures",
		least:  1,
	},
	{
		name:   "the bucket is damaged",
		bucket: true,
		tune:   keepLong,
		cause:  damageBucket,
		text:   "is damaged",
		alerts: []string{"ZueBucketDamaged"},
		shown:  "zue_bucket_damaged",
		least:  1,
	},
	{
		name:   "the bucket has another owner",
		bucket: true,
		cause:  replaceOwner,
		text:   "uploads nothing",
		alerts: []string{"ZueBucketLag"},
		shown:  "zue_bucket_lag",
		least:  1,
	},
	{
		name: "the nodes see different buckets", nodes: 3, bucket: true, tune: ownBucket, text: "the nodes see different buckets",
		alerts: []string{"ZueBucketsDiffer"}, shown: "zue_bucket_differs", least: 1,
	},
	{
		name: "a copy uses the prefix", bucket: true, cause: contestBucket, text: "two servers use this prefix",
		alerts: []string{"ZueBucketRefused"}, shown: "zue_bucket_refused", least: 1,
	},
	{
		name: "the leader has no bucket", nodes: 3, bucket: true, cause: leadWithoutBucket, text: "leads without --bucket",
		alerts: []string{"ZueLeaderWithoutBucket"}, shown: `zue_is_leader.*instance="1"`, least: 1,
	},
	{
		name: "tiering fails", bucket: true, tune: tierSoon, cause: failTiering, text: "tiering has failed",
		alerts: []string{"ZueTierLag", "ZueBucketFails"}, shown: "zue_tier_lag", least: 0.001,
	},
	{
		name: "a tiered object is missing", bucket: true, tune: tierSoon, cause: readLostObject, text: "is missing 1 tiered object",
		alerts: []string{"ZueTierMissing", "ZueTierReadsFail"}, shown: "zue_tier_missing", least: 1,
	},
	{
		name:   "the leader changes",
		nodes:  3,
		cause:  changeLeaders,
		alerts: []string{"ZueLeaderChanges"},
		shown:  "zue_leader_changes",
		least:  7,
	},
	{
		name:   "many connections",
		tune:   fewConnections,
		cause:  connect,
		alerts: []string{"ZueConnections"},
		shown:  `zue_connections\{`,
		least:  19,
	},
	{
		name:   "a certificate expires",
		tune:   shortCertificate,
		alerts: []string{"ZueCertificateExpires"},
		shown:  "zue_certificate",
		least:  1,
	},
	{name: "the log was cut", tune: leaveCutFile, alerts: []string{"ZueLogCut"}, shown: "zue_log_cut_files", least: 1},
	{
		name:    "authentications fail",
		cause:   guessPasswords,
		alerts:  []string{"ZueAuthenticationFailures"},
		shown:   "zue_failed_authentications",
		least:   25,
		minutes: 10,
	},
	{
		name:   "a transaction stays open",
		cause:  leaveOpen,
		alerts: []string{"ZueLongTransaction"},
		shown:  "zue_oldest_transaction",
		least:  0.001,
	},
	{
		name:   "aborts pile up",
		nodes:  3,
		cause:  abortMany,
		alerts: []string{"ZueAbortedTransactions"},
		shown:  `zue_aborted_ranges\{`,
		least:  100_001,
	},
	{name: "a group stalls", cause: stallGroup, alerts: []string{"ZueGroupStalled"}, shown: "zue_group_lag", least: 1},
	{
		name:   "a group loses records",
		cause:  loseRecords,
		alerts: []string{"ZueGroupLostRecords"},
		shown:  "zue_group_lost",
		least:  1,
	},
	{name: "a job runs for long", cause: lockJob, shown: "zue_queue_locked", least: 1},
	{
		name:   "a job is old",
		cause:  leaveJob,
		alerts: []string{"ZueOldQueueRecord", "ZueGroupStalled"},
		shown:  "zue_queue_oldest",
		least:  3601,
	},
	{
		name:   "a job is dropped",
		cause:  dropJob,
		alerts: []string{"ZueDroppedJobs"},
		shown:  "zue_queue_unresolved",
		least:  1,
	},
	{
		name:   "a dead letter fails",
		cause:  failDeadLetter,
		alerts: []string{"ZueUnwrittenDeadLetters"},
		shown:  "zue_queue_unwritten",
		least:  1,
	},
	{name: "a key is blocked", cause: blockKey, alerts: []string{"ZueBlockedKeys"}, shown: "zue_queue_blocked", least: 1},
	{
		name:   "a scheduled record is overdue",
		cause:  leaveScheduledRecord,
		alerts: []string{"ZueOverdueRecords"},
		shown:  "zue_schedule_overdue",
		least:  1,
	},
}

// refusalAlert fires for each reason.
const refusalAlert = "ZueRefusesAppends"

const quotaAlert = "ZueQuotaAlmostFull"

func TestQuotaAlert(t *testing.T) {
	t.Parallel()
	const labels = `{instance="1",prefix="a",quota="stored_bytes"}`
	used := func(bytes float64) samples {
		return samples{"zue_prefix_quota_used" + labels: bytes, "zue_prefix_quota_limit" + labels: 100}
	}
	requireAlerts(t, used(80), used(81), 20, fmt.Sprintf("alertname=%q", quotaAlert))
}

const auditAlert = "ZueAuditRecordsLost"

// TestAuditLogOnFullDisk in package server makes this counter rise.
func TestLostAuditRecords(t *testing.T) {
	const lost = `zue_audit_lost_records_total{instance="1"}`
	requireAlerts(t, samples{lost: 0}, samples{lost: 1}, 20, fmt.Sprintf("alertname=%q", auditAlert))
}

const unusedOffsetsAlert = "ZueUnusedOffsetsDeleted"

// TestKafkaOffsetsStayUntilMemoryIsShort in package server makes this counter rise.
func TestDeletedOffsets(t *testing.T) {
	const deleted = `zue_limit_reached_total{instance="1",limit="unused_offsets"}`
	requireAlerts(t, samples{deleted: 0}, samples{deleted: 1}, 20, fmt.Sprintf("alertname=%q", unusedOffsetsAlert))
}

// Each alert has a fault, and a line in the guide.
func TestEachAlertIsCovered(t *testing.T) {
	covered := []string{refusalAlert, manyObjectsAlert, auditAlert, quotaAlert, unusedOffsetsAlert,
		standbyLagAlert, standbyCutOffAlert, standbyIncompleteAlert}
	for _, f := range faults {
		covered = append(covered, f.alerts...)
	}
	var all []string
	for _, m := range regexp.MustCompile(`(?m)^\s*- alert: (\w+)`).FindAllStringSubmatch(read(t, alertsFile), -1) {
		all = append(all, m[1])
		require.Contains(t, read(t, guideFile), "\n| "+m[1]+" |")
	}
	slices.Sort(covered)
	require.ElementsMatch(t, all, slices.Compact(covered))
}

// begin starts the nodes of a fault, and waits until they are healthy.
func (f *fault) begin(t *testing.T) *scene {
	s := newScene(t, cmp.Or(f.nodes, 1), cmp.Or(f.conf, calm))
	if f.bucket {
		s.useBucket()
	}
	for _, n := range s.nodes {
		if f.tune != nil {
			f.tune(t, &n.options)
		}
		if f.disk != "" {
			n.StartOnDisk(f.disk)
		} else {
			s.start(n)
		}
	}
	s.awaitGreen()
	return s
}

// awaitGreen waits until all nodes respond, and none refuses appends.
func (s *scene) awaitGreen() {
	s.roles()
	harness.Eventually(s.t, "green metrics", func() error {
		for series, value := range s.scrape() {
			wanted := strings.HasPrefix(series, "up{") || strings.HasPrefix(series, "zue_replica_in_sync") || strings.HasPrefix(series, "zue_has_leader")
			if wanted && value == 0 || strings.HasPrefix(series, "zue_refusing_appends") && value == 1 {
				<-time.After(200 * time.Millisecond)
				return fmt.Errorf("%s is %v", series, value)
			}
		}
		return nil
	})
}

func TestFaults(t *testing.T) {
	var all sync.WaitGroup
	defer all.Wait()
	running := make(chan struct{}, 6) // they mostly wait, so -parallel would be too low
	for _, f := range faults {
		running <- struct{}{}
		all.Go(func() {
			defer func() { <-running }()
			t.Run(f.name, f.test)
		})
	}
}

func (f *fault) test(t *testing.T) {
	s := f.begin(t)
	before, began := s.scrape(), time.Now()
	var end func()
	if f.cause != nil {
		end = f.cause(s)
	}
	if f.text != "" {
		s.awaitText(f.text)
	}
	var alerts []string
	for _, name := range f.alerts {
		alerts = append(alerts, fmt.Sprintf("alertname=%q", name))
	}
	minutes := cmp.Or(f.minutes, 20)
	if f.reason == "" {
		requireAlerts(t, before, s.await(f.shown, f.least, cmp.Or(f.most, math.MaxFloat64)), minutes, alerts...)
		return
	}
	after := s.await(`zue_refusing_appends.*"`+f.reason+`"`, 1, 1)
	s.awaitLog(`msg="appends fail" reason=` + f.reason)
	if took := time.Since(began); *harness.Measure {
		t.Logf("shown after %v", took)
		require.Less(t, took, 10*time.Second)
	}
	s.requireRed(f.ready)
	requireAlerts(t, before, after, minutes,
		append(alerts, fmt.Sprintf("alertname=%q,reason=%q", refusalAlert, f.reason))...)
	if end != nil {
		end()
		s.awaitGreen()
		s.awaitLog(`msg="appends no longer fail" reason=` + f.reason)
		s.requireGreen()
	}
}

var refusalText = regexp.MustCompile(`appends (are refused|have just failed)|refuses appends|FAILED`)

// requireRed checks that doctor, status and the console say that appends fail.
func (s *scene) requireRed(ready bool) {
	running := slices.IndexFunc(s.nodes, func(n *node) bool { return n.member != nil || n.Process != nil })
	n := s.nodes[running]
	for _, command := range [][]string{{"doctor"}, {"status", "--check"}} {
		r := harness.RunClient(s.t, nil, append(command, "--nodes", n.Address())...)
		require.Equal(s.t, 1, r.Code, r)
		require.Regexp(s.t, refusalText, r.Stdout, r.Stderr)
	}
	page, err := s.get(n, "/v1/cluster")
	require.NoError(s.t, err)
	require.Regexp(s.t, refusalText, page[strings.LastIndex(page, `"warnings":`):])
	if ready {
		harness.Eventually(s.t, "readiness", func() error {
			_, err := s.get(n, "/readyz")
			return err
		})
	}
}

// requireGreen waits until status and the console have no warnings.
func (s *scene) requireGreen() {
	harness.Eventually(s.t, "no warnings", func() error {
		page, err := s.get(s.nodes[0], "/v1/cluster")
		if r := s.run("status", "--check"); err != nil || r.Code != 0 || refusalText.MatchString(page) {
			return fmt.Errorf("%v\n%s\n%v", r, page, err)
		}
		return nil
	})
}

// New small disks, redirects, a transfer, and the mistakes of clients are no problems.
func TestHealthyCluster(t *testing.T) {
	s := (&fault{nodes: 3, disk: "64m"}).begin(t)
	before, c := s.scrape(), s.dial(client.Options{})
	for _, to := range []string{"2", "3"} {
		for range 200 {
			s.append(c, 10)
		}
		harness.Eventually(t, "a transfer", func() error { return succeeded(s.run("cluster transfer", to)) })
	}
	_, _ = s.dial(client.Options{NoRetry: true}).Append(t.Context(), nil, nil) // node 1 redirects it
	require.NotZero(t, s.run("append", "--topic", "missing", "k", "v").Code)
	harness.Eventually(t, "no urgent problems", func() error { return succeeded(s.run("doctor")) })
	s.requireGreen()
	after := s.scrape()
	for _, minutes := range []int{20, 480} {
		requireAlerts(t, before, after, minutes)
	}
}

func succeeded(r harness.Result) error {
	if r.Code != 0 {
		return fmt.Errorf("exit code %d: %s%s", r.Code, r.Stdout, r.Stderr)
	}
	return nil
}

// keepAppending appends through the leader, whatever the outcome, until stop is called.
func (s *scene) keepAppending(size int) (stop func()) {
	c := s.dial(client.Options{})
	ctx, cancel := context.WithCancel(s.t.Context())
	var task sync.WaitGroup
	task.Go(func() {
		for ctx.Err() == nil {
			if _, err := c.Append(ctx, nil, make([]byte, size)); err != nil {
				<-time.After(100 * time.Millisecond)
			}
		}
	})
	stop = func() {
		cancel()
		task.Wait()
	}
	s.t.Cleanup(stop)
	return stop
}

// stall makes the syncs of nodes wait, while a client appends.
func (s *scene) stall(nodes ...*node) (end func()) {
	released := make(chan struct{})
	for _, n := range nodes {
		n.disk.onSync.set(func() error {
			<-released
			return nil
		})
	}
	stop := s.keepAppending(1)
	end = sync.OnceFunc(func() {
		close(released)
		stop()
	})
	s.t.Cleanup(end)
	return end
}

func stallDisk(s *scene) func() { return s.stall(s.nodes...) }

func stallFollowers(s *scene) func() {
	_, followers := s.roles()
	return s.stall(followers...)
}

func smallSegments(_ *testing.T, o *server.MemberOptions) { o.Storage.SegmentBytes = 16 << 10 }

func exhaustFiles(s *scene) func() {
	s.nodes[0].disk.onCreate.set(func() error { return syscall.EMFILE })
	stop := s.keepAppending(10_000)
	return func() {
		stop()
		s.nodes[0].disk.onCreate.Store(nil)
	}
}

func failSync(s *scene) func() {
	n, c := s.nodes[0], s.dial(client.Options{NoRetry: true})
	s.append(c, 1)
	n.disk.onSync.set(func() error { return syscall.EIO })
	_, err := c.Append(s.t.Context(), nil, nil)
	require.Error(s.t, err)
	_, err = c.Read(s.t.Context(), 0)
	require.NoError(s.t, err)
	return nil // only a restart helps
}

func slowDisk(s *scene) func() {
	s.nodes[0].disk.onSync.set(func() error {
		<-time.After(900 * time.Millisecond)
		return nil
	})
	s.append(s.dial(client.Options{}), 1)
	s.nodes[0].disk.onSync.Store(nil)
	return nil
}

// stopNodes stops nodes in the test's process.
func (s *scene) stopNodes(nodes ...*node) (restart func()) {
	for _, n := range nodes {
		n.stop()
	}
	return func() {
		for _, n := range nodes {
			s.start(n)
		}
	}
}

func stopMajority(s *scene) func() { return s.stopNodes(s.nodes[1:]...) }

func stopFollower(s *scene) func() {
	_, followers := s.roles()
	return s.stopNodes(followers[1])
}

func fillDisk(leave int64) func(*scene) func() {
	return func(s *scene) func() { return s.nodes[0].FillDisk(leave) }
}

// almostFillDisk leaves far more than 5 %, and space for records.
func almostFillDisk(s *scene) func() {
	require.Equal(s.t, "no problems found on 1 node\n", s.run("doctor").Stdout)
	s.nodes[0].FillDisk(3500 << 10)
	s.awaitLog("the disk is almost full")
	s.append(s.dial(client.Options{}), 1)
	doctor := s.run("doctor")
	require.Equal(s.t, 1, doctor.Code)
	page, err := s.get(s.nodes[0], "/v1/cluster")
	require.NoError(s.t, err)
	for _, text := range []string{doctor.Stdout, page} {
		require.Contains(s.t, text, "of 16 MiB left, and is full at 2.0 MiB")
		require.NotRegexp(s.t, refusalText, text)
	}
	return nil
}

func fillFollowers(s *scene) func() {
	_, followers := s.roles()
	first, second := followers[0].FillDisk(0), followers[1].FillDisk(0)
	return func() {
		first()
		second()
	}
}

func fillLog(s *scene) func() {
	s.keepAppending(50_000)
	s.await(`zue_failed_appends_total.*"disk_full"`, 1, math.MaxFloat64)
	return nil // TestAllDisksFill frees the space
}

func damageRecord(s *scene) func() {
	c, value := s.dial(client.Options{NoRetry: true}), []byte("a record that gets damaged")
	offset, err := c.Append(s.t.Context(), nil, value)
	require.NoError(s.t, err)
	segments, err := filepath.Glob(filepath.Join(s.nodes[0].Dir, "*.log"))
	require.NoError(s.t, err)
	f, err := os.OpenFile(segments[0], os.O_WRONLY, 0)
	require.NoError(s.t, err)
	defer f.Close()
	_, err = f.WriteAt([]byte("A"), int64(bytes.Index([]byte(read(s.t, segments[0])), value)))
	require.NoError(s.t, err)
	_, err = c.Read(s.t.Context(), offset)
	require.Error(s.t, err)
	return nil
}

func shortDeadlines(_ *testing.T, o *server.MemberOptions) { o.Deadlines.SegmentAge = time.Second }

// holdErasure removes a record while a node is down.
func holdErasure(s *scene) func() {
	s.stopNodes(s.nodes[2])
	c := s.dial(client.Options{})
	s.append(c, 1)
	harness.Eventually(s.t, "a trim", func() error {
		_, err := c.Trim(s.t.Context(), 1)
		return err
	})
	return nil
}

func changeLeaders(s *scene) func() {
	for range 6 {
		harness.Eventually(s.t, "a transfer", func() error {
			_, followers := s.roles()
			return succeeded(s.run("cluster transfer", fmt.Sprint(followers[0].ID)))
		})
	}
	return nil
}

func fewConnections(_ *testing.T, o *server.MemberOptions) { o.Server.MaxConnections = 20 }

func connect(s *scene) func() {
	for range 19 {
		s.append(s.dial(client.Options{}), 1)
	}
	return nil
}

func shortCertificate(t *testing.T, o *server.MemberOptions) {
	tomorrow := time.Now().Add(24 * time.Hour)
	ca, err := pki.NewCA(tomorrow)
	require.NoError(t, err)
	pair, err := pki.Issue(ca, pki.Request{Hosts: []string{"127.0.0.1"}, Expires: tomorrow})
	require.NoError(t, err)
	dir := t.TempDir()
	o.TLS = server.TLSOptions{CertFile: filepath.Join(dir, "cert"), KeyFile: filepath.Join(dir, "key"), Optional: true}
	require.NoError(t, cmp.Or(os.WriteFile(o.TLS.CertFile, pair.Cert, 0o600), os.WriteFile(o.TLS.KeyFile, pair.Key, 0o600)))
}

func leaveCutFile(t *testing.T, o *server.MemberOptions) {
	require.NoError(t, os.MkdirAll(o.Dir, 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(o.Dir, "cut-0-0123456789abcdef.saved"), nil, 0o600))
}

func guessPasswords(s *scene) func() {
	keys, err := server.ReadSecrets(filepath.Join(s.nodes[0].Dir, server.AdminKeyFile))
	require.NoError(s.t, err)
	require.NoError(s.t, s.dial(client.Options{User: api.KeyUser(keys[0]), Password: keys[0]}).AddUser(s.t.Context(), "root", "password"))
	s.userInfo = "root:password@"
	var guesses sync.WaitGroup
	defer guesses.Wait()
	for i := range 25 {
		guesses.Go(func() {
			_, err := (&scene{userInfo: fmt.Sprintf("user%d:guess@", i)}).get(s.nodes[0], "/metrics")
			assert.ErrorContains(s.t, err, "401")
		})
	}
	return nil
}

// transact begins a transaction with a record in each of the first partitions of a topic.
func (s *scene) transact(producer *kgo.Client, topic string, partitions int32) {
	var records []*kgo.Record
	for p := range partitions {
		records = append(records, &kgo.Record{Topic: topic, Partition: p})
	}
	require.NoError(s.t, producer.BeginTransaction())
	require.NoError(s.t, producer.ProduceSync(s.t.Context(), records...).FirstErr())
}

func (s *scene) transactor() *kgo.Client {
	return s.kafka(kgo.TransactionalID("job"), kgo.TransactionTimeout(time.Hour), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()))
}

func leaveOpen(s *scene) func() {
	s.transact(s.transactor(), "default", 1)
	return nil
}

// abortMany aborts transactions while a node is down. Each partition of a transaction counts.
func abortMany(s *scene) func() {
	const partitions = 5100
	require.NoError(s.t, s.dial(client.Options{}).CreateTopics(s.t.Context(), partitions, "wide"))
	stopFollower(s)
	producer := s.transactor()
	for range 20 {
		s.transact(producer, "wide", partitions)
		require.NoError(s.t, producer.EndTransaction(s.t.Context(), kgo.TryAbort))
	}
	return nil
}

func stallGroup(s *scene) func() {
	s.append(s.dial(client.Options{}), 1)
	require.NoError(s.t, succeeded(s.run("group reset", "g", "default", "--to", "earliest", "--create")))
	return nil
}

func loseRecords(s *scene) func() {
	stallGroup(s)
	require.NoError(s.t, succeeded(s.run("topic trim", "default", "--before", "1", "--yes")))
	r := s.run("doctor")
	require.Contains(s.t, r.Stdout, `group "g" has lost 1 record`)
	return nil
}

func lockJob(s *scene) func() {
	s.append(s.dial(client.Options{}), 1)
	require.NoError(s.t, succeeded(s.run("group alter", "g", "share.record.lock.duration.ms=1h")))
	url := "http://" + s.nodes[0].Address() + "/v1/queues/g/receive"
	response, err := http.Post(url, "application/json", strings.NewReader(`{"topic":"default","wait":"30s"}`))
	require.NoError(s.t, err)
	require.NoError(s.t, response.Body.Close())
	require.Equal(s.t, http.StatusOK, response.StatusCode)
	return nil
}

func leaveJob(s *scene) func() {
	job := &kgo.Record{Topic: "default", Timestamp: time.Now().Add(-2 * time.Hour)}
	require.NoError(s.t, s.kafka().ProduceSync(s.t.Context(), job).FirstErr())
	require.NoError(s.t, succeeded(s.run("group reset", "g", "default", "--to", "earliest", "--create", "--share")))
	return nil
}

// failDeadLetter rejects a record in a group whose topic for dead letters does not exist.
func failDeadLetter(s *scene) func() {
	s.append(s.dial(client.Options{}), 1)
	require.NoError(s.t, succeeded(s.run("group alter", "g", "errors.deadletterqueue.topic.name=missing")))
	work := []string{"work", "default", "-b", s.nodes[0].Address(), "-g", "g", "--from", "start", "-n", "1", "--", "sh", "-c", "exit 65"}
	require.NoError(s.t, succeeded(harness.RunClient(s.t, nil, work...)))
	harness.Eventually(s.t, "a warning", func() error {
		if r := s.run("doctor"); r.Code != 1 || !strings.Contains(r.Stdout, "cannot write the dead letters of 1 share group") {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
	require.Regexp(s.t, `group "g" cannot write .*missing.*does not exist`, s.run("doctor").Stdout)
	return nil
}

// blockKey rejects a job in a group with order by key, whose dead letter raises no other alert.
func blockKey(s *scene) func() {
	job := &kgo.Record{Topic: "default", Key: []byte("k")}
	require.NoError(s.t, s.kafka().ProduceSync(s.t.Context(), job).FirstErr())
	require.NoError(s.t, succeeded(s.run("topic create", "dead")))
	require.NoError(s.t, succeeded(s.run("group alter", "g", "share.order.by.key=true", "errors.deadletterqueue.topic.name=dead")))
	work := []string{"work", "default", "-b", s.nodes[0].Address(), "-g", "g", "-n", "1", "--", "sh", "-c", "exit 65"}
	require.NoError(s.t, succeeded(harness.RunClient(s.t, nil, work...)))
	harness.Eventually(s.t, "the dead letter", func() error { return succeeded(s.run("group failed", "g", "--offset", "0")) })
	return nil
}

// leaveScheduledRecord deletes the target of a scheduled record, which a transaction holds back until then.
func leaveScheduledRecord(s *scene) func() {
	ctx := s.t.Context()
	require.NoError(s.t, succeeded(s.run("topic create", "later")))
	require.NoError(s.t, succeeded(s.run("topic create", "later.zue-schedule", "schedule.enable=true")))
	producer := s.kafka(kgo.TransactionalID("late"))
	require.NoError(s.t, producer.BeginTransaction())
	past := kgo.RecordHeader{Key: "zue-schedule-at", Value: []byte(time.Now().Add(-time.Minute).Format(time.RFC3339))}
	late := &kgo.Record{Topic: "later.zue-schedule", Key: []byte("id"), Value: []byte("v"), Headers: []kgo.RecordHeader{past}}
	require.NoError(s.t, producer.ProduceSync(ctx, late).FirstErr())
	require.NoError(s.t, s.dial(client.Options{}).DeleteTopics(ctx, "later"))
	require.NoError(s.t, producer.EndTransaction(ctx, kgo.TryCommit))
	s.await("zue_schedule_overdue", 1, 1)
	doctor := s.run("doctor")
	require.Equal(s.t, 1, doctor.Code)
	require.Regexp(s.t, `URGENT: .*1 scheduled record is overdue`, doctor.Stdout)
	return nil
}

func dropJob(s *scene) func() {
	s.append(s.dial(client.Options{}), 1)
	work := []string{"work", "default", "-b", s.nodes[0].Address(), "-g", "g", "--from", "start", "-n", "1", "--", "sh", "-c", "exit 65"}
	require.NoError(s.t, succeeded(harness.RunClient(s.t, nil, work...)))
	return nil
}

// A group that always lags, but makes progress, fires no alert.
func TestBusyGroup(t *testing.T) {
	const labels = `{group="g",topic="t"}`
	after := samples{
		"zue_is_leader{}": 1, "zue_group_lag_records" + labels: 500, "zue_group_position_records" + labels: 60,
	}
	requireAlerts(t, samples{}, after, 60)
}
