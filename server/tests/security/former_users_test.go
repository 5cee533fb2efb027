package security_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
)

func TestKafkaPasswordReplacesBothOfZuesCredentials(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	set := func(m kadm.ScramMechanism, password string) {
		upsert := kadm.UpsertSCRAM{User: "reader", Mechanism: m, Iterations: 8192, Password: password}
		altered, err := kadm.NewClient(c.Kafka("root")).AlterUserSCRAMs(t.Context(), nil, []kadm.UpsertSCRAM{upsert})
		require.NoError(t, err)
		require.NoError(t, altered.Error())
	}
	reader := servertest.NewAPI(t, c.Led.Address).As("reader")
	reader.Want(http.StatusOK, "GET /v1/topics", "")
	set(kadm.ScramSha512, "a new password")
	reader.Want(http.StatusUnauthorized, "GET /v1/topics", "")

	// The credentials of Kafka's tools are independent of each other.
	set(kadm.ScramSha256, servertest.PasswordOf("reader"))
	set(kadm.ScramSha512, "a third password")
	reader.Want(http.StatusOK, "GET /v1/topics", "")
}

func TestNewUserInheritsNothingFromItsName(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	root := servertest.NewAPI(t, c.Led.Address).As("root")
	addAnn := func() {
		require.NoError(t, c.Root.AddUser(ctx, "ann", servertest.PasswordOf("ann")))
		require.NoError(t, c.Root.AssignRole(ctx, "ann", api.AdminRole))
	}
	const deadLetterTopic = "errors.deadletterqueue.topic.name=mine"
	addAnn()
	require.NoError(t, servertest.ConfigureGroup(t, c.Kafka("ann"), deadLetterTopic))
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "ann"}, api.ConsumerByteRate, 1000)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "ann", ClientID: "backfill"}, api.ConsumerByteRate, 1000)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 1)
	ann := servertest.NewAPI(t, c.Led.Address).As("ann")
	ann.Want(http.StatusOK, "POST /v1/topics/default/records", servertest.TinyRecord)
	ann.Want(http.StatusTooManyRequests, "POST /v1/topics/default/records", servertest.TinyRecord)

	require.NoError(t, c.Root.DeleteUser(ctx, "ann"))
	addAnn()
	t.Run("quotas", func(t *testing.T) {
		require.NotContains(t, root.Want(http.StatusOK, "GET /v1/quotas", ""), "ann")
	})
	t.Run("usage", func(t *testing.T) {
		status, _ := ann.Call("POST /v1/topics/default/records", servertest.TinyRecord)
		require.Equal(t, http.StatusOK, status)
	})
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 0)
	root.Settle(http.StatusOK, "reject", "", root.Receive("theirs", 1, "0s")...)
	require.Equal(t, map[string]int{"g": 1}, c.Led.Instance().Groups.UnwrittenDeadLetters())
	require.NoError(t, servertest.ConfigureGroup(t, c.Kafka("ann"), deadLetterTopic))
	require.Len(t, root.Page("/v1/topics/mine/records?offset=1&wait=60").Values(), 1)
}
