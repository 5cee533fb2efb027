package server

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/zue-log/zue/net/api"
)

func TestKafkaPasswordReplacesBothOfZuesCredentials(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	set := func(m kadm.ScramMechanism, password string) {
		upsert := kadm.UpsertSCRAM{User: "reader", Mechanism: m, Iterations: 8192, Password: password}
		altered, err := kadm.NewClient(c.kafka("root")).AlterUserSCRAMs(t.Context(), nil, []kadm.UpsertSCRAM{upsert})
		require.NoError(t, err)
		require.NoError(t, altered.Error())
	}
	reader := newAPI(t, c.led.addr).as("reader")
	reader.want(http.StatusOK, "GET /v1/topics", "")
	set(kadm.ScramSha512, "a new password")
	reader.want(http.StatusUnauthorized, "GET /v1/topics", "")

	// The credentials of Kafka's tools are independent of each other.
	set(kadm.ScramSha256, passwordOf("reader"))
	set(kadm.ScramSha512, "a third password")
	reader.want(http.StatusOK, "GET /v1/topics", "")
}

func TestNewUserInheritsNothingFromItsName(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 1, false)
	root := newAPI(t, c.led.addr).as("root")
	addAnn := func() {
		require.NoError(t, c.root.AddUser(ctx, "ann", passwordOf("ann")))
		require.NoError(t, c.root.AssignRole(ctx, "ann", api.AdminRole))
	}
	const deadLetterTopic = "errors.deadletterqueue.topic.name=mine"
	addAnn()
	require.NoError(t, configureGroup(t, c.kafka("ann"), deadLetterTopic))
	setQuota(t, c.root, api.QuotaEntity{User: "ann"}, api.ConsumerByteRate, 1000)
	setQuota(t, c.root, api.QuotaEntity{User: "ann", ClientID: "backfill"}, api.ConsumerByteRate, 1000)
	setQuota(t, c.root, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 1)
	ann := newAPI(t, c.led.addr).as("ann")
	ann.want(http.StatusOK, "POST /v1/topics/default/records", tinyRecord)
	ann.want(http.StatusTooManyRequests, "POST /v1/topics/default/records", tinyRecord)

	require.NoError(t, c.root.DeleteUser(ctx, "ann"))
	addAnn()
	t.Run("quotas", func(t *testing.T) {
		require.NotContains(t, root.want(http.StatusOK, "GET /v1/quotas", ""), "ann")
	})
	t.Run("usage", func(t *testing.T) {
		status, _ := ann.call("POST /v1/topics/default/records", tinyRecord)
		require.Equal(t, http.StatusOK, status)
	})
	setQuota(t, c.root, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 0)
	root.settle(http.StatusOK, "reject", "", root.receive("theirs", 1, "0s")...)
	require.Equal(t, map[string]int{"g": 1}, c.led.current.groups.UnwrittenDeadLetters())
	require.NoError(t, configureGroup(t, c.kafka("ann"), deadLetterTopic))
	require.Len(t, root.page("/v1/topics/mine/records?offset=1&wait=60").values(), 1)
}
