package server

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// addStandby starts another node, adds it as a standby with the client admin, and waits until it has the whole log.
func (c *testCluster) addStandby(admin *client.Client) *testNode {
	l := harness.Listen(c.t)
	n := &testNode{
		testCluster: c, id: core.NodeID(len(c.nodes) + 1), addr: l.Addr().String(),
		dir: filepath.Join(c.t.TempDir(), "data"), log: &harness.Output{},
	}
	c.nodes = append(c.nodes, n)
	tune := c.tune
	c.tune = func(o *MemberOptions) {
		tune(o)
		if o.Self == n.id {
			o.Conf, o.Join = conf.Conf{}, true
		}
	}
	n.startOn(l)
	added := api.NewNode{Node: uint16(n.id), Address: n.addr, Standby: true, Force: true}
	require.NoError(c.t, admin.AddNode(c.t.Context(), added))
	n.awaitComplete()
	return n
}

// awaitComplete waits until the standby's own log is complete, and has all records of the first node that runs.
func (n *testNode) awaitComplete() {
	n.t.Helper()
	leader := n.nodes[slices.IndexFunc(n.nodes, func(n *testNode) bool { return n.Member != nil })]
	n.eventually("a complete standby", func() error {
		st := n.Status()
		if s := st.Standby; s == nil || !s.Complete || s.KeptLog != "" || st.CommittedOffset < leader.Status().EndOffset {
			return fmt.Errorf("%+v, %d records", s, st.CommittedOffset)
		}
		return nil
	})
}

// awaitSilence waits until the standby has noticed that it cannot reach its cluster.
func (n *testNode) awaitSilence() {
	n.t.Helper()
	n.eventually("a silent first site", func() error {
		if s := n.Status().Standby; s == nil || s.ReachesCluster {
			return errors.New("the standby reaches its cluster")
		}
		return nil
	})
}

// promote asks the node to promote itself, and waits until it has.
func (n *testNode) promote(as client.Options, request api.PromoteRequest) (api.PromotePlan, error) {
	n.t.Helper()
	request.Node, as.NoRetry = uint16(n.id), true
	plan, err := client.Call(n.t.Context(), connect(n.t, n.addr, as), api.Promote, request)
	if err != nil {
		return plan, err
	}
	n.eventually("the promotion", func() error {
		if st := n.Status(); st.Promotion == nil || st.Role != api.RoleAlone {
			return fmt.Errorf("role %s, warnings %v", st.Role, st.Warnings)
		}
		return nil
	})
	return plan, nil
}

var takeover = api.PromoteRequest{Mode: api.ModeTakeover}

// startSites starts a single server with one record, and its standby.
func startSites(t *testing.T, tune func(*MemberOptions)) (first, standby *testNode) {
	c := newServers(t, filepath.Join(t.TempDir(), "data"), 1)
	first = c.nodes[0]
	first.stop()
	untuned := c.tune
	c.tune = func(o *MemberOptions) {
		untuned(o)
		tune(o)
	}
	first.start()
	first.dial().append("early")
	return first, c.addStandby(connect(t, first.addr, client.Options{}))
}

func withBucket(t *testing.T) func(*MemberOptions) {
	backup := replication.Backup{Bucket: bucket.Dir{Path: t.TempDir()}, Interval: 200 * time.Millisecond}
	return func(o *MemberOptions) { o.Backup = backup }
}

// awaitBackup waits until the bucket has all records of the node.
func (n *testNode) awaitBackup() {
	n.t.Helper()
	harness.AwaitCount(n.t, "records in the bucket", n.Status().EndOffset,
		func() uint64 { return n.Status().Bucket.EndOffset })
}

func TestStandbyChecksPermissions(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false, func(o *broker.Options) { o.Limits.Timeouts.CutOff = 5 * time.Second })
	standby := c.addStandby(c.root)
	a := newAPI(t, standby.addr)
	const mine, theirs = "GET /v1/topics/mine/records?stale=true", "GET /v1/topics/theirs/records?stale=true"
	awaitStatus := func(want int) {
		c.eventually(http.StatusText(want), func() error {
			if status, body := a.as("reader").call(mine, ""); status != want {
				return fmt.Errorf("status %d: %s", status, body)
			}
			return nil
		})
	}
	awaitStatus(http.StatusOK)
	a.want(http.StatusUnauthorized, mine, "")
	a.as("reader").want(http.StatusForbidden, theirs, "")
	reader := c.connectAs(standby, "reader")
	require.NotEmpty(t, reader.fetch(fetchOne{Partition: c.partitions["mine"], MaxBytes: 1000}).Data)
	requireCode(t, wire.CodeForbidden, reader.fetch(fetchOne{Partition: c.partitions["theirs"], MaxBytes: 1000}).Error)
	metadata, err := kmsg.NewPtrMetadataRequest().RequestWith(t.Context(), c.kafka("root"))
	require.NoError(t, err)
	require.Len(t, metadata.Brokers, 1)

	// The standby cannot know whether root is still an administrator.
	c.led.stop()
	awaitStatus(http.StatusServiceUnavailable)
	standby.awaitSilence()
	a.as("root").want(http.StatusServiceUnavailable, "POST /v1/cluster/promote", `{"node":2,"mode":"takeover"}`)
	_, err = standby.promote(withKey(t, standby.dir, nil), takeover)
	require.NoError(t, err)
	awaitStatus(http.StatusOK)
	a.want(http.StatusUnauthorized, mine, "")
	a.as("reader").want(http.StatusForbidden, theirs, "")
	c.led, c.root = standby, connect(t, standby.addr, c.as("root"))
	require.Regexp(t, "standby promoted succeeded", summaries(c.auditRecords(wire.AuditTopic)))
}

func TestOldSiteStopsWhenItReachesTheNewCluster(t *testing.T) {
	t.Parallel()
	first, standby := startSites(t, func(*MemberOptions) {})
	_, err := standby.promote(client.Options{}, takeover)
	require.ErrorContains(t, err, "it can reach its cluster")
	standby.stop()
	first.dial().append("only at the first site")
	first.stop()
	standby.start()
	standby.awaitSilence()
	_, err = standby.promote(client.Options{}, takeover)
	require.NoError(t, err)
	require.EqualValues(t, 1, standby.dial().append("late"))

	first.start()
	require.ErrorIs(t, first.ended(), ErrSuperseded)
	_, err = StartMember(first.options(first.listen()))
	require.ErrorContains(t, err, "a standby was promoted")

	_, err = Rejoin(first.dir)
	require.NoError(t, err)
	first.start()
	admin := connect(t, standby.addr, client.Options{})
	require.NoError(t, admin.AddNode(t.Context(), api.NewNode{Node: 1, Address: first.addr, Standby: true}))
	harness.AwaitCount(t, "records", 2, func() uint64 { return first.Status().CommittedOffset })
	require.Equal(t, "late", first.dial().value(1))
}

// The standby is missing the second batch of an idempotent producer, and the end of a transaction.
func TestProducersAfterPromotion(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	first, standby := startSites(t, func(*MemberOptions) {})
	p := first.dial()
	idempotent := p.producer()
	p.batch(produced(idempotent, 0, 0, "a"))
	transactor := kafkaClient(t, first.addr, kgo.TransactionalID("open"))
	require.NoError(t, transactor.BeginTransaction())
	require.NoError(t, transactor.ProduceSync(ctx, kgo.StringRecord("first half")).FirstErr())
	id, epoch, err := transactor.ProducerID(ctx)
	require.NoError(t, err)
	standby.awaitComplete()
	standby.stop()
	p.batch(produced(idempotent, 0, 1, "b"))
	require.NoError(t, transactor.ProduceSync(ctx, kgo.StringRecord("second half")).FirstErr())
	first.stop()
	standby.start()
	standby.awaitSilence()
	_, err = standby.promote(client.Options{}, takeover)
	require.NoError(t, err)

	p = standby.dial()
	require.True(t, p.batch(produced(idempotent, 0, 0, "a")).Duplicate)
	require.False(t, p.batch(produced(idempotent, 0, 2, "c")).Duplicate)
	p.sendBatch(produced(idempotent, 0, 4, "e"))
	p.refused(wire.CodeSequenceGap)

	consumer := kafkaClient(t, standby.addr, kgo.ConsumeTopics("orders"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	commit := kmsg.EndTxnRequest{TransactionalID: "open", ProducerID: id, ProducerEpoch: epoch, Commit: true}
	response, err := commit.RequestWith(ctx, consumer)
	require.NoError(t, err)
	require.ErrorIs(t, kerr.ErrorForCode(response.ErrorCode), kerr.ProducerFenced)
	require.NoError(t, consumer.ProduceSync(ctx, kgo.StringRecord("later")).FirstErr())
	require.Equal(t, "later", string(consumer.PollRecords(ctx, 1).Records()[0].Value))
}

// The first site is not lost, but only cut off from the standby.
func TestBucketObjectsToTakeoverAndStopsTheOldSite(t *testing.T) {
	t.Parallel()
	first, standby := startSites(t, withBucket(t))
	standby.stop()
	require.NoError(t, connect(t, first.addr, client.Options{}).Remove(t.Context(), 2))
	first.dial().append("only at the first site")
	first.awaitBackup()
	first.stop()
	first.addr = "127.0.0.1:0" // where the standby does not find it
	first.start()
	standby.start()
	standby.awaitSilence()
	_, err := standby.promote(client.Options{}, takeover)
	require.ErrorContains(t, err, "has records that this node is missing")
	_, err = standby.promote(client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
	require.NoError(t, err)
	require.ErrorIs(t, first.ended(), ErrSuperseded)
}

// The top of the bucket has the backup of an even earlier cluster, in which the operator would find no leftovers.
func TestObjectionNamesTheFolderOfAPromotedCluster(t *testing.T) {
	t.Parallel()
	first, promoted := startSites(t, withBucket(t))
	first.awaitBackup()
	first.stop()
	promoted.awaitSilence()
	_, err := promoted.promote(client.Options{}, takeover)
	require.NoError(t, err)
	standby := promoted.addStandby(connect(t, promoted.addr, client.Options{}))
	standby.stop()
	promoted.dial().append("only in the bucket")
	promoted.awaitBackup()
	folder := promoted.Status().Bucket.Location
	promoted.stop()
	standby.start()
	standby.awaitSilence()
	_, err = standby.promote(client.Options{}, takeover)
	require.ErrorContains(t, err, "the backup in "+folder+" ends")
}

func TestDrillLeavesTheFirstSiteAlone(t *testing.T) {
	t.Parallel()
	first, drill := startSites(t, withBucket(t))
	first.awaitBackup()
	_, err := drill.promote(client.Options{}, api.PromoteRequest{Mode: api.ModeDrill})
	require.NoError(t, err)
	drill.awaitBackup()
	require.Equal(t, "early", drill.dial().value(0))
	_, err = connect(t, drill.addr, client.Options{}).Append(t.Context(), nil, []byte("v"))
	require.ErrorContains(t, err, "drill")

	// Whoever reaches the drill by mistake must not think that a user is deleted, or that a job is done.
	require.ErrorContains(t, connect(t, drill.addr, client.Options{}).CreateTopics(t.Context(), 1, "new"), "drill")
	a := newAPI(t, drill.addr)
	for route, body := range map[string]string{
		"POST /v1/users":                  `{"user":"root","password":"a long password"}`,
		"POST /v1/queues/jobs/receive":    `{"topic":"default"}`,
		"POST /subjects/a-value/versions": `{"schema":"\"int\""}`,
	} {
		status, response := a.call(route, body)
		require.GreaterOrEqual(t, status, http.StatusBadRequest, route)
		require.Contains(t, string(response), "drill", route)
	}
	a.want(http.StatusOK, "POST /v1/subjects/a-value/versions", `{"schema":"\"int\"","dry_run":true}`)

	// At its start, a node looks for the mark, and dials the others.
	first.stop()
	first.log = &harness.Output{}
	first.start()
	first.awaitLogged("node 1 belongs to cluster")
	_, err = connect(t, first.addr, client.Options{}).Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	first.awaitBackup()
}

// The only voter has lost its disk, and was restarted. It accepts connections, but the standby has the only log.
func TestDrillNeedsALeader(t *testing.T) {
	t.Parallel()
	join := false
	first, standby := startSites(t, func(o *MemberOptions) { o.Join = o.Join || join })
	first.stop()
	standby.awaitSilence()
	first.dir, join = filepath.Join(t.TempDir(), "empty"), true
	first.start()
	standby.eventually("a connection", func() error {
		if !standby.Status().Standby.ReachesCluster {
			return errors.New("there is none")
		}
		return nil
	})
	_, err := standby.promote(client.Options{}, api.PromoteRequest{Mode: api.ModeDrill})
	require.ErrorContains(t, err, "leave out --drill in a real disaster")
	_, err = standby.promote(client.Options{}, takeover)
	require.ErrorContains(t, err, "if they have lost their data, stop them")
}

// The bucket is not mounted during the promotion, and the operator declares it lost. Then it comes back.
func TestMarkIsWrittenWhenTheOldBackupReturns(t *testing.T) {
	t.Parallel()
	for _, asFormer := range []bool{false, true} {
		t.Run(fmt.Sprint("as a former bucket: ", asFormer), func(t *testing.T) {
			t.Parallel()
			mount, elsewhere := t.TempDir(), t.TempDir()
			backup := replication.Backup{Bucket: bucket.Dir{Path: mount}, Interval: 200 * time.Millisecond}
			first, standby := startSites(t, func(o *MemberOptions) { o.Backup = backup })
			first.awaitBackup()
			standby.eventually("the claim in the standby's log", func() error {
				if !standby.instance().node.Catalog().BucketState().Used() {
					return errors.New("it has not arrived")
				}
				return nil
			})
			oldCluster := first.Status().Cluster.ID
			first.stop()
			require.NoError(t, os.Rename(mount, elsewhere+"/bucket"))
			require.NoError(t, os.Mkdir(mount, 0o700))
			standby.awaitSilence()
			_, err := standby.promote(client.Options{}, takeover)
			require.ErrorContains(t, err, "does not have the cluster's backup")
			_, err = standby.promote(client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
			require.NoError(t, err)
			require.True(t, standby.Status().Promotion.MarkPending)
			standby.eventually("the claim", func() error {
				admin := connect(t, standby.addr, client.Options{})
				_, err := client.Call(t.Context(), admin, api.ClaimBucket, api.BucketClaim{})
				return err
			})

			returned := elsewhere + "/bucket"
			if asFormer {
				standby.stop()
				backup.FormerBuckets = []bucket.Bucket{bucket.Dir{Path: returned}}
				standby.start()
			} else {
				require.NoError(t, os.CopyFS(mount, os.DirFS(returned)))
				returned = mount
			}
			standby.eventually("the mark", func() error {
				_, err := os.Stat(filepath.Join(returned, "writer", oldCluster, "promoted"))
				return err
			})
		})
	}
}

func TestStandbyWithShorterRetentionCannotTakeOver(t *testing.T) {
	t.Parallel()
	for flag, shorten := range map[string]func(*MemberOptions){
		"no --retention-age":     func(o *MemberOptions) { o.RetentionAge = time.Hour },
		"no --offsets-retention": func(o *MemberOptions) { o.Server.OffsetsRetention = 7 * 24 * time.Hour },
	} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			first, standby := startSites(t, func(o *MemberOptions) {
				if o.Self == 2 {
					shorten(o)
				}
			})
			standby.eventually("a warning", func() error {
				if !standby.Status().Standby.ShorterRetention {
					return errors.New("there is none")
				}
				return nil
			})
			admin := connect(t, first.addr, client.Options{})
			_, err := client.Call(t.Context(), admin, api.SwitchSite, api.NodeIDs{Nodes: []uint16{2}})
			require.ErrorContains(t, err, "start it with the same retention flags")
			first.stop()
			standby.awaitSilence()
			_, err = standby.promote(client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
			require.ErrorContains(t, err, flag)
		})
	}
}

// The first site gets a secret, and the standby is forgotten. Through the mark, anybody could then stop the first site.
func TestStandbyThatIsRefusedCannotTakeOver(t *testing.T) {
	t.Parallel()
	var secretFile string
	first, standby := startSites(t, func(o *MemberOptions) { o.SecretFile = secretFile })
	first.stop()
	secretFile = writeFile(t, filepath.Join(t.TempDir(), "secret"), testSecret)
	first.start()
	secretFile = ""
	standby.awaitSilence()
	forced := api.PromoteRequest{Mode: api.ModeTakeover, Force: true}
	standby.awaitLogged("secret")
	_, err := standby.promote(withKey(t, standby.dir, nil), forced)
	require.ErrorContains(t, err, "a server is running at the address of node 1")

	first.stop()
	standby.eventually("an old refusal", func() error {
		if _, err = standby.promote(client.Options{}, forced); strings.Contains(fmt.Sprint(err), "a server is running") {
			return err
		}
		return nil
	})
	require.ErrorContains(t, err, "admin.key")
	_, err = standby.promote(withKey(t, standby.dir, nil), forced)
	require.NoError(t, err)
}

func TestSecondPromotedStandbyStops(t *testing.T) {
	t.Parallel()
	first, winner := startSites(t, withBucket(t))
	loser := first.addStandby(connect(t, first.addr, client.Options{}))
	first.awaitBackup()
	first.stop()
	loser.stop()
	winner.awaitSilence()
	_, err := winner.promote(client.Options{}, api.PromoteRequest{Mode: api.ModeDrill})
	require.ErrorContains(t, err, "leave out --drill in a real disaster")
	newAPI(t, winner.addr).want(http.StatusOK, "POST /v1/cluster/promote", `{"node":2,"mode":"takeover"}`)
	winner.awaitLogged("standby promoted")
	winner.dial().append("late")
	winner.awaitBackup()

	// The other standby has passed its checks at the same time.
	log, err := storage.Open(loser.dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	err = core.Promote(log, catalog.Takeover, catalog.DefaultRetention{}, newRand(), time.Now())
	require.NoError(t, errors.Join(err, log.Close()))
	loser.start()
	require.ErrorContains(t, loser.ended(), "promoted to cluster "+winner.Status().Cluster.ID)
	winner.dial().append("later")
	winner.awaitBackup()
}

// cleansQuickly makes the voters stop waiting for a standby after a second.
func cleansQuickly(o *MemberOptions) {
	o.MaxDowntime, o.CleanInterval, o.Storage.SegmentBytes = time.Second, 50*time.Millisecond, 16<<10
}

// removeRecords appends and trims records, until the node's files have none of those that it had before.
func (n *testNode) removeRecords() {
	n.t.Helper()
	p, value := n.dial(), string(make([]byte, 4000))
	for range 20 {
		p.append(value)
	}
	end := n.Status().EndOffset
	n.eventually("cleaning without the standby", func() error {
		newAPI(n.t, n.addr).want(http.StatusOK, "POST /v1/topics/default/trim",
			fmt.Sprintf(`{"partition":0,"before":%d}`, p.append(value)))
		if n.Status().FirstOffset < end {
			return errors.New("the log still has the first records")
		}
		return nil
	})
}

// The first site is lost while its standby copies the log again.
func TestPromotionUsesKeptLog(t *testing.T) {
	t.Parallel()
	first, standby := startSites(t, func(o *MemberOptions) {
		cleansQuickly(o)
		o.CatchUpRate = 1          // so that the copy never ends
		o.RetentionAge = time.Hour // which the unfinished copy does not know yet
	})
	standby.stop()
	first.removeRecords()
	p, value := first.dial(), string(make([]byte, 4000))
	for range 200 {
		p.append(value)
	}
	standby.start()
	standby.awaitLogged("copies the log again")
	first.stop()
	standby.awaitSilence()
	plan, err := standby.promote(client.Options{}, takeover)
	require.NoError(t, err)
	require.True(t, plan.UsesKeptLog)
	require.Equal(t, "early", standby.dial().value(0))
}

// While the standby is down, the only voter restarts, and cleans its log so far that the two logs cannot be compared.
// If the voter has restarted from an old copy of its disk, the standby has the only copy of a record.
func TestKeptLogIsDeletedOnlyIfTheClusterHasContinuedIt(t *testing.T) {
	t.Parallel()
	for _, rolledBack := range []bool{false, true} {
		t.Run(fmt.Sprint("rolled back: ", rolledBack), func(t *testing.T) {
			t.Parallel()
			first, standby := startSites(t, cleansQuickly)
			first.stop()
			oldCopy := filepath.Join(t.TempDir(), "data")
			require.NoError(t, os.CopyFS(oldCopy, os.DirFS(first.dir)))
			first.start()
			admin := connect(t, first.addr, client.Options{})
			_, err := admin.Append(t.Context(), nil, []byte("acknowledged"))
			require.NoError(t, err)
			standby.eventually("the record of the new term", func() error {
				terms := standby.instance().node.Catalog().Lineage().Terms
				if len(terms) == 0 || terms[len(terms)-1].Number < first.instance().cluster.Observation().Term {
					return errors.New("it has not arrived")
				}
				return nil
			})
			standby.awaitComplete()
			standby.stop()
			first.stop()
			if rolledBack {
				first.dir = oldCopy
			}
			first.start()
			_, err = admin.Append(t.Context(), nil, []byte("later"))
			require.NoError(t, err)
			first.removeRecords()

			standby.start()
			standby.awaitLogged("copies the log again")
			standby.awaitComplete()
			standby.eventually("the end of the kept log", func() error {
				if kept, _ := filepath.Glob(standby.dir + "/old/standby-*"); len(kept) > 0 {
					return fmt.Errorf("%v remains", kept)
				}
				return nil
			})
			preserved, _ := filepath.Glob(standby.dir + "/old/*/*.log")
			if !rolledBack {
				require.Empty(t, preserved)
				return
			}
			require.NotEmpty(t, preserved)
			require.Contains(t, fmt.Sprint(standby.Status().Warnings), filepath.Dir(preserved[0]))
			log, err := storage.Open(filepath.Dir(preserved[0]), storage.Options{ReadOnly: true, ManualCommit: true})
			require.NoError(t, err)
			require.EqualValues(t, 2, log.LastPosition().Offset)
			require.NoError(t, log.Close())
		})
	}
}
