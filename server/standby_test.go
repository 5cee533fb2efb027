package server_test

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
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// addStandby starts another node, adds it as a standby with the client admin, and waits until it has the whole log.
func addStandby(c *servertest.Cluster, admin *client.Client) *servertest.Node {
	l := harness.Listen(c.T)
	n := &servertest.Node{
		Cluster: c, ID: core.NodeID(len(c.Nodes) + 1), Address: l.Addr().String(),
		Dir: filepath.Join(c.T.TempDir(), "data"), Log: &harness.Output{},
	}
	c.Nodes = append(c.Nodes, n)
	tune := c.Tune
	c.Tune = func(o *server.MemberOptions) {
		tune(o)
		if o.Self == n.ID {
			o.Conf, o.Join = conf.Conf{}, true
		}
	}
	n.StartOn(l)
	added := api.NewNode{Node: uint16(n.ID), Address: n.Address, Standby: true, Force: true}
	require.NoError(c.T, admin.AddNode(c.T.Context(), added))
	awaitComplete(n)
	return n
}

// awaitComplete waits until the standby's own log is complete, and has all records of the first node that runs.
func awaitComplete(n *servertest.Node) {
	n.T.Helper()
	leader := n.Nodes[slices.IndexFunc(n.Nodes, func(n *servertest.Node) bool { return n.Member != nil })]
	n.Eventually("a complete standby", func() error {
		st := n.Status()
		if s := st.Standby; s == nil || !s.Complete || s.KeptLog != "" || st.CommittedOffset < leader.Status().EndOffset {
			return fmt.Errorf("%+v, %d records", s, st.CommittedOffset)
		}
		return nil
	})
}

// awaitSilence waits until the standby has noticed that it cannot reach its cluster.
func awaitSilence(n *servertest.Node) {
	n.T.Helper()
	n.Eventually("a silent first site", func() error {
		if s := n.Status().Standby; s == nil || s.ReachesCluster {
			return errors.New("the standby reaches its cluster")
		}
		return nil
	})
}

// promote asks the node to promote itself, and waits until it has.
func promote(n *servertest.Node, as client.Options, request api.PromoteRequest) (api.PromotePlan, error) {
	n.T.Helper()
	request.Node, as.NoRetry = uint16(n.ID), true
	plan, err := client.Call(n.T.Context(), servertest.Connect(n.T, n.Address, as), api.Promote, request)
	if err != nil {
		return plan, err
	}
	n.Eventually("the promotion", func() error {
		if st := n.Status(); st.Promotion == nil || st.Role != api.RoleAlone {
			return fmt.Errorf("role %s, warnings %v", st.Role, st.Warnings)
		}
		return nil
	})
	return plan, nil
}

var takeover = api.PromoteRequest{Mode: api.ModeTakeover}

// startSites starts a single server with one record, and its standby.
func startSites(t *testing.T, tune func(*server.MemberOptions)) (first, standby *servertest.Node) {
	c := servertest.NewServers(t, filepath.Join(t.TempDir(), "data"), 1)
	first = c.Nodes[0]
	first.Shutdown()
	untuned := c.Tune
	c.Tune = func(o *server.MemberOptions) {
		untuned(o)
		tune(o)
	}
	first.Start()
	first.Dial().Append("early")
	return first, addStandby(c, servertest.Connect(t, first.Address, client.Options{}))
}

func withBucket(t *testing.T) func(*server.MemberOptions) {
	backup := replication.Backup{Bucket: bucket.Dir{Path: t.TempDir()}, Interval: 200 * time.Millisecond}
	return func(o *server.MemberOptions) { o.Backup = backup }
}

// awaitBackup waits until the bucket has all records of the node.
func awaitBackup(n *servertest.Node) {
	n.T.Helper()
	harness.AwaitCount(n.T, "records in the bucket", n.Status().EndOffset,
		func() uint64 { return n.Status().Bucket.EndOffset })
}

func TestStandbyChecksPermissions(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) { o.Limits.Timeouts.CutOff = 5 * time.Second })
	standby := addStandby(c.Cluster, c.Root)
	a := servertest.NewAPI(t, standby.Address)
	const mine, theirs = "GET /v1/topics/mine/records?stale=true", "GET /v1/topics/theirs/records?stale=true"
	awaitStatus := func(want int) {
		c.Eventually(http.StatusText(want), func() error {
			if status, body := a.As("reader").Call(mine, ""); status != want {
				return fmt.Errorf("status %d: %s", status, body)
			}
			return nil
		})
	}
	awaitStatus(http.StatusOK)
	a.Want(http.StatusUnauthorized, mine, "")
	a.As("reader").Want(http.StatusForbidden, theirs, "")
	reader := c.ConnectAs(standby, "reader")
	require.NotEmpty(t, reader.Fetch(servertest.FetchOne{Partition: c.Partitions["mine"], MaxBytes: 1000}).Data)
	servertest.RequireCode(t, wire.CodeForbidden,
		reader.Fetch(servertest.FetchOne{Partition: c.Partitions["theirs"], MaxBytes: 1000}).Error)
	metadata, err := kmsg.NewPtrMetadataRequest().RequestWith(t.Context(), c.Kafka("root"))
	require.NoError(t, err)
	require.Len(t, metadata.Brokers, 1)

	// The standby cannot know whether root is still an administrator.
	c.Led.Shutdown()
	awaitStatus(http.StatusServiceUnavailable)
	awaitSilence(standby)
	a.As("root").Want(http.StatusServiceUnavailable, "POST /v1/cluster/promote", `{"node":2,"mode":"takeover"}`)
	_, err = promote(standby, servertest.WithKey(t, standby.Dir, nil), takeover)
	require.NoError(t, err)
	awaitStatus(http.StatusOK)
	a.Want(http.StatusUnauthorized, mine, "")
	a.As("reader").Want(http.StatusForbidden, theirs, "")
	c.Led, c.Root = standby, servertest.Connect(t, standby.Address, c.As("root"))
	require.Regexp(t, "standby promoted succeeded", servertest.AuditSummaries(c.AuditRecords(wire.AuditTopic)))
}

func TestOldSiteStopsWhenItReachesTheNewCluster(t *testing.T) {
	t.Parallel()
	first, standby := startSites(t, func(*server.MemberOptions) {})
	_, err := promote(standby, client.Options{}, takeover)
	require.ErrorContains(t, err, "it can reach its cluster")
	standby.Shutdown()
	first.Dial().Append("only at the first site")
	first.Shutdown()
	standby.Start()
	awaitSilence(standby)
	_, err = promote(standby, client.Options{}, takeover)
	require.NoError(t, err)
	require.EqualValues(t, 1, standby.Dial().Append("late"))

	first.Start()
	require.ErrorIs(t, awaitEnd(first), server.ErrSuperseded)
	_, err = server.StartMember(first.Options(first.Listen()))
	require.ErrorContains(t, err, "a standby was promoted")

	_, err = server.Rejoin(first.Dir)
	require.NoError(t, err)
	first.Start()
	admin := servertest.Connect(t, standby.Address, client.Options{})
	require.NoError(t, admin.AddNode(t.Context(), api.NewNode{Node: 1, Address: first.Address, Standby: true}))
	harness.AwaitCount(t, "records", 2, func() uint64 { return first.Status().CommittedOffset })
	require.Equal(t, "late", first.Dial().Value(1))
}

// The standby is missing the second batch of an idempotent producer, and the end of a transaction.
func TestProducersAfterPromotion(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	first, standby := startSites(t, func(*server.MemberOptions) {})
	p := first.Dial()
	idempotent := p.Producer()
	p.Batch(servertest.Produced(idempotent, 0, 0, "a"))
	transactor := servertest.KafkaClient(t, first.Address, kgo.TransactionalID("open"))
	require.NoError(t, transactor.BeginTransaction())
	require.NoError(t, transactor.ProduceSync(ctx, kgo.StringRecord("first half")).FirstErr())
	id, epoch, err := transactor.ProducerID(ctx)
	require.NoError(t, err)
	awaitComplete(standby)
	standby.Shutdown()
	p.Batch(servertest.Produced(idempotent, 0, 1, "b"))
	require.NoError(t, transactor.ProduceSync(ctx, kgo.StringRecord("second half")).FirstErr())
	first.Shutdown()
	standby.Start()
	awaitSilence(standby)
	_, err = promote(standby, client.Options{}, takeover)
	require.NoError(t, err)

	p = standby.Dial()
	require.True(t, p.Batch(servertest.Produced(idempotent, 0, 0, "a")).Duplicate)
	require.False(t, p.Batch(servertest.Produced(idempotent, 0, 2, "c")).Duplicate)
	p.SendBatch(servertest.Produced(idempotent, 0, 4, "e"))
	p.Refused(wire.CodeSequenceGap)

	consumer := servertest.KafkaClient(t, standby.Address, kgo.ConsumeTopics("orders"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()))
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
	standby.Shutdown()
	require.NoError(t, servertest.Connect(t, first.Address, client.Options{}).Remove(t.Context(), 2))
	first.Dial().Append("only at the first site")
	awaitBackup(first)
	first.Shutdown()
	first.Address = "127.0.0.1:0" // where the standby does not find it
	first.Start()
	standby.Start()
	awaitSilence(standby)
	_, err := promote(standby, client.Options{}, takeover)
	require.ErrorContains(t, err, "has records that this node is missing")
	_, err = promote(standby, client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
	require.NoError(t, err)
	require.ErrorIs(t, awaitEnd(first), server.ErrSuperseded)
}

// The top of the bucket has the backup of an even earlier cluster, in which the operator would find no leftovers.
func TestObjectionNamesTheFolderOfAPromotedCluster(t *testing.T) {
	t.Parallel()
	first, promoted := startSites(t, withBucket(t))
	awaitBackup(first)
	first.Shutdown()
	awaitSilence(promoted)
	_, err := promote(promoted, client.Options{}, takeover)
	require.NoError(t, err)
	standby := addStandby(promoted.Cluster, servertest.Connect(t, promoted.Address, client.Options{}))
	standby.Shutdown()
	promoted.Dial().Append("only in the bucket")
	awaitBackup(promoted)
	folder := promoted.Status().Bucket.Location
	promoted.Shutdown()
	standby.Start()
	awaitSilence(standby)
	_, err = promote(standby, client.Options{}, takeover)
	require.ErrorContains(t, err, "the backup in "+folder+" ends")
}

func TestDrillLeavesTheFirstSiteAlone(t *testing.T) {
	t.Parallel()
	first, drill := startSites(t, withBucket(t))
	awaitBackup(first)
	_, err := promote(drill, client.Options{}, api.PromoteRequest{Mode: api.ModeDrill})
	require.NoError(t, err)
	awaitBackup(drill)
	require.Equal(t, "early", drill.Dial().Value(0))
	_, err = servertest.Connect(t, drill.Address, client.Options{}).Append(t.Context(), nil, []byte("v"))
	require.ErrorContains(t, err, "drill")

	// Whoever reaches the drill by mistake must not think that a user is deleted, or that a job is done.
	require.ErrorContains(t,
		servertest.Connect(t, drill.Address, client.Options{}).CreateTopics(t.Context(), 1, "new"), "drill")
	a := servertest.NewAPI(t, drill.Address)
	for route, body := range map[string]string{
		"POST /v1/users":                  `{"user":"root","password":"a long password"}`,
		"POST /v1/queues/jobs/receive":    `{"topic":"default"}`,
		"POST /subjects/a-value/versions": `{"schema":"\"int\""}`,
	} {
		status, response := a.Call(route, body)
		require.GreaterOrEqual(t, status, http.StatusBadRequest, route)
		require.Contains(t, string(response), "drill", route)
	}
	a.Want(http.StatusOK, "POST /v1/subjects/a-value/versions", `{"schema":"\"int\"","dry_run":true}`)

	// At its start, a node looks for the mark, and dials the others.
	first.Shutdown()
	first.Log = &harness.Output{}
	first.Start()
	first.AwaitLogged("node 1 belongs to cluster")
	_, err = servertest.Connect(t, first.Address, client.Options{}).Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	awaitBackup(first)
}

// The only voter has lost its disk, and was restarted. It accepts connections, but the standby has the only log.
func TestDrillNeedsALeader(t *testing.T) {
	t.Parallel()
	join := false
	first, standby := startSites(t, func(o *server.MemberOptions) { o.Join = o.Join || join })
	first.Shutdown()
	awaitSilence(standby)
	first.Dir, join = filepath.Join(t.TempDir(), "empty"), true
	first.Start()
	standby.Eventually("a connection", func() error {
		if !standby.Status().Standby.ReachesCluster {
			return errors.New("there is none")
		}
		return nil
	})
	_, err := promote(standby, client.Options{}, api.PromoteRequest{Mode: api.ModeDrill})
	require.ErrorContains(t, err, "leave out --drill in a real disaster")
	_, err = promote(standby, client.Options{}, takeover)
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
			first, standby := startSites(t, func(o *server.MemberOptions) { o.Backup = backup })
			awaitBackup(first)
			standby.Eventually("the claim in the standby's log", func() error {
				if !standby.Instance().Node.Catalog().BucketState().Used() {
					return errors.New("it has not arrived")
				}
				return nil
			})
			oldCluster := first.Status().Cluster.ID
			first.Shutdown()
			require.NoError(t, os.Rename(mount, elsewhere+"/bucket"))
			require.NoError(t, os.Mkdir(mount, 0o700))
			awaitSilence(standby)
			_, err := promote(standby, client.Options{}, takeover)
			require.ErrorContains(t, err, "does not have the cluster's backup")
			_, err = promote(standby, client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
			require.NoError(t, err)
			require.True(t, standby.Status().Promotion.MarkPending)
			standby.Eventually("the claim", func() error {
				admin := servertest.Connect(t, standby.Address, client.Options{})
				_, err := client.Call(t.Context(), admin, api.ClaimBucket, api.BucketClaim{})
				return err
			})

			returned := elsewhere + "/bucket"
			if asFormer {
				standby.Shutdown()
				backup.FormerBuckets = []bucket.Bucket{bucket.Dir{Path: returned}}
				standby.Start()
			} else {
				require.NoError(t, os.CopyFS(mount, os.DirFS(returned)))
				returned = mount
			}
			standby.Eventually("the mark", func() error {
				_, err := os.Stat(filepath.Join(returned, "writer", oldCluster, "promoted"))
				return err
			})
		})
	}
}

func TestStandbyWithShorterRetentionCannotTakeOver(t *testing.T) {
	t.Parallel()
	for flag, shorten := range map[string]func(*server.MemberOptions){
		"no --retention-age":     func(o *server.MemberOptions) { o.RetentionAge = time.Hour },
		"no --offsets-retention": func(o *server.MemberOptions) { o.Server.OffsetsRetention = 7 * 24 * time.Hour },
	} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			first, standby := startSites(t, func(o *server.MemberOptions) {
				if o.Self == 2 {
					shorten(o)
				}
			})
			standby.Eventually("a warning", func() error {
				if !standby.Status().Standby.ShorterRetention {
					return errors.New("there is none")
				}
				return nil
			})
			admin := servertest.Connect(t, first.Address, client.Options{})
			_, err := client.Call(t.Context(), admin, api.SwitchSite, api.NodeIDs{Nodes: []uint16{2}})
			require.ErrorContains(t, err, "start it with the same retention flags")
			first.Shutdown()
			awaitSilence(standby)
			_, err = promote(standby, client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
			require.ErrorContains(t, err, flag)
		})
	}
}

// The first site gets a secret, and the standby is forgotten. Through the mark, anybody could then stop the first site.
func TestStandbyThatIsRefusedCannotTakeOver(t *testing.T) {
	t.Parallel()
	var secretFile string
	first, standby := startSites(t, func(o *server.MemberOptions) { o.SecretFile = secretFile })
	first.Shutdown()
	secretFile = servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	first.Start()
	secretFile = ""
	awaitSilence(standby)
	forced := api.PromoteRequest{Mode: api.ModeTakeover, Force: true}
	standby.AwaitLogged("secret")
	_, err := promote(standby, servertest.WithKey(t, standby.Dir, nil), forced)
	require.ErrorContains(t, err, "a server is running at the address of node 1")

	first.Shutdown()
	standby.Eventually("an old refusal", func() error {
		if _, err = promote(standby, client.Options{}, forced); strings.Contains(fmt.Sprint(err),
			"a server is running") {
			return err
		}
		return nil
	})
	require.ErrorContains(t, err, "admin.key")
	_, err = promote(standby, servertest.WithKey(t, standby.Dir, nil), forced)
	require.NoError(t, err)
}

func TestSecondPromotedStandbyStops(t *testing.T) {
	t.Parallel()
	first, winner := startSites(t, withBucket(t))
	loser := addStandby(first.Cluster, servertest.Connect(t, first.Address, client.Options{}))
	awaitBackup(first)
	first.Shutdown()
	loser.Shutdown()
	awaitSilence(winner)
	_, err := promote(winner, client.Options{}, api.PromoteRequest{Mode: api.ModeDrill})
	require.ErrorContains(t, err, "leave out --drill in a real disaster")
	servertest.NewAPI(t, winner.Address).Want(http.StatusOK, "POST /v1/cluster/promote", `{"node":2,"mode":"takeover"}`)
	winner.AwaitLogged("standby promoted")
	winner.Dial().Append("late")
	awaitBackup(winner)

	// The other standby has passed its checks at the same time.
	log, err := storage.Open(loser.Dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	err = core.Promote(log, catalog.Takeover, catalog.DefaultRetention{}, server.NewRand(), time.Now())
	require.NoError(t, errors.Join(err, log.Close()))
	loser.Start()
	require.ErrorContains(t, awaitEnd(loser), "promoted to cluster "+winner.Status().Cluster.ID)
	winner.Dial().Append("later")
	awaitBackup(winner)
}

// cleansQuickly makes the voters stop waiting for a standby after a second.
func cleansQuickly(o *server.MemberOptions) {
	o.MaxDowntime, o.CleanInterval, o.Storage.SegmentBytes = time.Second, 50*time.Millisecond, 16<<10
}

// removeRecords appends and trims records, until the node's files have none of those that it had before.
func removeRecords(n *servertest.Node) {
	n.T.Helper()
	p, value := n.Dial(), string(make([]byte, 4000))
	for range 20 {
		p.Append(value)
	}
	end := n.Status().EndOffset
	n.Eventually("cleaning without the standby", func() error {
		servertest.NewAPI(n.T, n.Address).Want(http.StatusOK, "POST /v1/topics/default/trim",
			fmt.Sprintf(`{"partition":0,"before":%d}`, p.Append(value)))
		if n.Status().FirstOffset < end {
			return errors.New("the log still has the first records")
		}
		return nil
	})
}

// The first site is lost while its standby copies the log again.
func TestPromotionUsesKeptLog(t *testing.T) {
	t.Parallel()
	first, standby := startSites(t, func(o *server.MemberOptions) {
		cleansQuickly(o)
		o.CatchUpRate = 1          // so that the copy never ends
		o.RetentionAge = time.Hour // which the unfinished copy does not know yet
	})
	standby.Shutdown()
	removeRecords(first)
	p, value := first.Dial(), string(make([]byte, 4000))
	for range 200 {
		p.Append(value)
	}
	standby.Start()
	standby.AwaitLogged("copies the log again")
	first.Shutdown()
	awaitSilence(standby)
	plan, err := promote(standby, client.Options{}, takeover)
	require.NoError(t, err)
	require.True(t, plan.UsesKeptLog)
	require.Equal(t, "early", standby.Dial().Value(0))
}

// While the standby is down, the only voter restarts, and cleans its log so far that the two logs cannot be compared.
// If the voter has restarted from an old copy of its disk, the standby has the only copy of a record.
func TestKeptLogIsDeletedOnlyIfTheClusterHasContinuedIt(t *testing.T) {
	t.Parallel()
	for _, rolledBack := range []bool{false, true} {
		t.Run(fmt.Sprint("rolled back: ", rolledBack), func(t *testing.T) {
			t.Parallel()
			first, standby := startSites(t, cleansQuickly)
			first.Shutdown()
			oldCopy := filepath.Join(t.TempDir(), "data")
			require.NoError(t, os.CopyFS(oldCopy, os.DirFS(first.Dir)))
			first.Start()
			admin := servertest.Connect(t, first.Address, client.Options{})
			_, err := admin.Append(t.Context(), nil, []byte("acknowledged"))
			require.NoError(t, err)
			standby.Eventually("the record of the new term", func() error {
				terms := standby.Instance().Node.Catalog().Lineage().Terms
				if len(terms) == 0 || terms[len(terms)-1].Number < first.Instance().Cluster.Observation().Term {
					return errors.New("it has not arrived")
				}
				return nil
			})
			awaitComplete(standby)
			standby.Shutdown()
			first.Shutdown()
			if rolledBack {
				first.Dir = oldCopy
			}
			first.Start()
			_, err = admin.Append(t.Context(), nil, []byte("later"))
			require.NoError(t, err)
			removeRecords(first)

			standby.Start()
			standby.AwaitLogged("copies the log again")
			awaitComplete(standby)
			standby.Eventually("the end of the kept log", func() error {
				if kept, _ := filepath.Glob(standby.Dir + "/old/standby-*"); len(kept) > 0 {
					return fmt.Errorf("%v remains", kept)
				}
				return nil
			})
			preserved, _ := filepath.Glob(standby.Dir + "/old/*/*.log")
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
