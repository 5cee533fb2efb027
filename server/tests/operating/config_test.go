package operating_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/server/internal/settings"
	"github.com/zue-log/zue/storage/bucket"
)

func listed(a *servertest.API, name string) api.ClusterSetting {
	a.T.Helper()
	all := servertest.GetJSON[api.Config](a, "/v1/config").Settings
	return all[slices.IndexFunc(all, func(s api.ClusterSetting) bool { return s.Name == name })]
}

func store(a *servertest.API, values string) {
	a.T.Helper()
	a.Want(http.StatusOK, "PATCH /v1/config", `{"settings":{`+values+`}}`)
}

// autoCreated asks a node for a new topic, and returns how many partitions it has got.
func autoCreated(t *testing.T, n *servertest.Node, topic string) int {
	r := &kmsg.MetadataRequest{Version: 9, Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}, AllowAutoTopicCreation: true}
	return len(servertest.AskKafka[*kmsg.MetadataResponse](t, servertest.Dial(t, n.Address), r).Topics[0].Partitions)
}

func TestEachSettingHasAField(t *testing.T) {
	var o server.MemberOptions
	for _, s := range settings.All {
		require.NotNil(t, o.SettingField(s.Name), s.Name)
		value, err := s.Parse(s.Format(s.Default))
		require.NoError(t, err)
		require.Equal(t, s.Default, value)
	}
}

func TestStoredValueOverridesTheFlagsOfAllNodes(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Server.NoAutoCreate = o.Self != 3 })
	c.Leader()
	odd := c.Nodes[2]
	first, third := servertest.NewAPI(t, c.Nodes[0].Address), servertest.NewAPI(t, odd.Address)
	require.Equal(t, api.FromFlag, listed(first, "auto-create-topics").Source)
	require.Equal(t, api.FromDefault, listed(third, "auto-create-topics").Source)
	require.NotEqual(t, c.Nodes[0].Status().Host.Settings, odd.Status().Host.Settings, "doctor reports that")

	store(third, `"auto-create-topics":"false","default-partitions":"3","max-partitions":"1,000"`)
	odd.Shutdown()
	odd.Start()
	c.AwaitWhole(c.Leader().Status().EndOffset)
	third = servertest.NewAPI(t, odd.Address)
	got := listed(third, "auto-create-topics")
	require.Equal(t, []any{"false", api.FromStore, "true"}, []any{got.Value, got.Source, got.Fallback})
	require.Zero(t, autoCreated(t, odd, "a"))
	listed(first, "max-partitions") // the node catches up
	require.Equal(t, c.Nodes[0].Status().Host.Settings, odd.Status().Host.Settings)
	require.Equal(t, 1000, odd.Status().Topics.MaxPartitions)

	store(third, `"auto-create-topics":null`)
	require.Equal(t, 3, autoCreated(t, odd, "a"))

	for body, want := range map[string]string{
		`"retention-age":"7"`:                        "unit",
		`"bucket-interval":"2h"`:                     "must be between 100ms and 1h",
		`"log.retention.ms":"7d"`:                    "use retention-age",
		`"bucket":"s3://b"`:                          "is not a setting of the cluster",
		`"segment-age":"1h","max-downtime":"-1"`:     "max-downtime=-1",
		`"segment-age":"1h","--segment-age":"2h"`:    "occurs twice",
		`"auto-create-topics":"","segment-age":"1h"`: "true or false",
	} {
		require.Contains(t, third.Want(http.StatusUnprocessableEntity, "PATCH /v1/config", `{"settings":{`+body+`}}`), want)
	}
	require.Equal(t, api.FromDefault, listed(third, "segment-age").Source, "a refused request changes nothing")
}

func TestDeletingNeedsConsent(t *testing.T) {
	servertest.InAPIBubble(t, server.MemberOptions{}, func(t *testing.T, b *servertest.APIBubble) {
		records := func(topic string) uint64 {
			return servertest.GetJSON[api.TopicDetails](b.API, "/v1/topics/"+topic).Records
		}
		create(b.API, "orders", "a", "b")
		create(b.API, "kept", "a")
		b.Want(http.StatusNoContent, "PATCH /v1/topics/kept", `{"settings":{"retention.ms":"-1"}}`)
		store(b.API, `"retention-age":"7d"`) // it deletes nothing yet
		time.Sleep(3 * time.Minute)          // on the fake clock
		b.Put("orders", 0, "c")

		const loss = `2 records of topic \"orders\"`
		require.Contains(t, b.Want(http.StatusUnprocessableEntity, "PATCH /v1/config", `{"settings":{"retention-age":"2m"}}`), loss)
		require.Contains(t, b.Want(http.StatusOK, "PATCH /v1/config", `{"settings":{"retention-age":"2m"},"dry_run":true}`), loss)
		require.Contains(t, b.Want(http.StatusUnprocessableEntity, "PATCH /v1/config", `{"settings":{"retention-size":"1"}}`), loss)
		time.Sleep(30 * time.Second)
		require.EqualValues(t, 3, records("orders"))
		b.Want(http.StatusOK, "PATCH /v1/config", `{"settings":{"retention-age":"2m"},"allow_deletion":true}`)
		time.Sleep(30 * time.Second)
		require.Equal(t, []uint64{1, 1}, []uint64{records("orders"), records("kept")})

		b.ResetGroup("g", "kept", "end")
		time.Sleep(30 * time.Second)
		b.Want(http.StatusUnprocessableEntity, "PATCH /v1/config", `{"settings":{"offsets-retention":"10s"}}`)
		b.Want(http.StatusOK, "PATCH /v1/config", `{"settings":{"offsets-retention":"10s"},"allow_deletion":true}`)
		time.Sleep(30 * time.Second)
		b.Want(http.StatusNotFound, "GET /v1/groups/g", "")
	})
}

// The flags of the followers would delete records as soon as one of them leads.
func TestRemovingAValueConsidersTheFlagsOfAllVoters(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		if o.Self != 1 {
			o.RetentionBytes = 1
		}
	})
	c.MakeLeader(c.Nodes[0])
	c.AwaitPeersSeen()
	a := servertest.NewAPI(t, c.Nodes[0].Address)
	store(a, `"retention-size":"never"`)
	create(a, "orders", "a", "b")
	require.Contains(t, a.Want(http.StatusUnprocessableEntity, "PATCH /v1/config", `{"settings":{"retention-size":null}}`), "1 record")
	c.Nodes[2].Shutdown()
	store(a, `"retention-age":"never"`)
	require.Contains(t, a.Want(http.StatusUnprocessableEntity, "PATCH /v1/config", `{"settings":{"retention-age":null}}`), "node 3")
}

func TestSettingsThroughKafka(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a, k := servertest.NewAPI(t, n.Address), kadm.NewClient(servertest.KafkaClient(t, n.Address))
	alter := func(name string, value *string, brokers ...int32) error {
		change := kadm.AlterConfig{Name: name, Value: value}
		if value == nil {
			change.Op = kadm.DeleteConfig
		}
		results, err := k.AlterBrokerConfigs(t.Context(), []kadm.AlterConfig{change}, brokers...)
		require.NoError(t, err)
		return results[0].Err
	}
	valuesOf := func(all kadm.ResourceConfigs, err error) map[string]string {
		require.NoError(t, err)
		values := map[string]string{}
		for _, c := range all[0].Configs {
			if c.Source == kmsg.ConfigSourceDynamicDefaultBrokerConfig && c.Key != "min.insync.replicas" {
				values[c.Key] = *c.Value
			}
		}
		return values
	}
	require.NoError(t, alter("log.retention.ms", new("86400000")))
	require.NoError(t, alter("offsets.retention.minutes", new("20160")))
	require.NoError(t, alter("auto.create.topics.enable", new("FALSE")))
	require.NoError(t, alter("auto.create.topics.enable", nil))
	require.Equal(t, []string{"1d", "14d"}, []string{listed(a, "retention-age").Value, listed(a, "offsets-retention").Value})
	require.Equal(t, map[string]string{"log.retention.ms": "86400000", "offsets.retention.minutes": "20160"},
		valuesOf(k.DescribeBrokerConfigs(t.Context())))
	require.Equal(t, map[string]string{"retention.ms": "86400000"}, valuesOf(k.DescribeTopicConfigs(t.Context(), "default")))

	require.ErrorIs(t, alter("log.retention.ms", new("0")), kerr.InvalidConfig, "Zue's 0 would mean the opposite")
	require.ErrorIs(t, alter("log.retention.ms", new("1"), 1), kerr.InvalidRequest)
	create(a, "orders", "a", "b")
	require.ErrorIs(t, alter("log.retention.bytes", new("1")), kerr.PolicyViolation)
}

func TestStoredBucketSettingsReplaceTheFlags(t *testing.T) {
	t.Parallel()
	dir, keep := t.TempDir(), 30*24*time.Hour
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Backup.Bucket, o.Backup.Interval, o.Backup.BackupRetention = bucket.Dir{Path: dir}, time.Hour, keep
	}).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	n.AwaitBucket("a base backup", func(b *api.BucketStatus) bool { return !b.OldestBaseBackup.IsZero() })
	store(a, `"bucket-keep":"20d","bucket-interval":"100ms"`)
	create(a, "orders", "a")
	n.AwaitBucket("the upload", func(b *api.BucketStatus) bool { return b.LagSeconds == 0 && b.IntervalSeconds == 0.1 })
	n.Shutdown()
	keep = 0 // without a stored value, the server refuses to lose this flag
	n.Start()
	require.Equal(t, (20 * 24 * time.Hour).Seconds(), n.Status().Bucket.KeepSeconds)
}

func TestConsentIsOnlyForWhatExists(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	deletes := func(setting string) string {
		return a.Want(http.StatusOK, "PATCH /v1/config", `{"dry_run":true,"settings":{`+setting+`}}`)
	}
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, n.Address), "g", 0))
	require.NotContains(t, deletes(`"offsets-retention":"30d"`), "deletes")
	require.NotContains(t, deletes(`"offsets-retention":"1h"`), "deletes")
	n.Eventually("the offset to be a millisecond old", func() error {
		return servertest.ErrorUnless(strings.Contains(deletes(`"offsets-retention":"1ms"`), "offsets of 1 group"))
	})

	require.NotContains(t, deletes(`"segment-age":"1h"`), "deletes")
	n.Dial().Create("old", 1)
	require.NoError(t, n.AdminClient().DeleteTopics(t.Context(), "old"))
	require.NotContains(t, deletes(`"segment-age":"4h"`), "deletes")
	require.Contains(t, deletes(`"segment-age":"1h"`), "can still be undeleted")
}
