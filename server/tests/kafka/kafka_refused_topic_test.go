package kafka_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/servertest"
)

// MirrorMaker only logs that it could not create a topic, and begins to produce to it.
func TestRefusedTopicIsNotCreatedAutomatically(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	led := c.Leader()
	kafka := servertest.KafkaClient(t, led.Address)
	admin := kadm.NewClient(kafka)
	// use asks a follower for topics as a producer does, and returns the error of each.
	use := func(names ...string) (errs []error) {
		r := kmsg.NewPtrMetadataRequest()
		r.AllowAutoTopicCreation = true
		for _, name := range names {
			r.Topics = append(r.Topics, kmsg.MetadataRequestTopic{Topic: &name})
		}
		response, err := r.RequestWith(t.Context(), kafka.Broker(int(c.Followers(led)[0].ID)))
		require.NoError(t, err)
		for _, topic := range response.Topics {
			errs = append(errs, kerr.ErrorForCode(topic.ErrorCode))
		}
		return errs
	}
	settings := map[string]*string{"cleanup.policy": new("compact"), "min.insync.replicas": new("3")}
	_, err := admin.CreateTopic(t.Context(), 1, -1, settings, "mirrored")
	require.ErrorIs(t, err, kerr.InvalidConfig)
	require.Equal(t, []error{nil, kerr.InvalidConfig, nil}, use("a", "mirrored", "z"))

	delete(settings, "min.insync.replicas")
	_, err = admin.CreateTopic(t.Context(), 1, -1, settings, "mirrored")
	require.NoError(t, err)
	_, err = admin.DeleteTopic(t.Context(), "mirrored")
	require.NoError(t, err)
	require.Equal(t, []error{nil}, use("mirrored"))
}
