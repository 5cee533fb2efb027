package server

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// MirrorMaker only logs that it could not create a topic, and begins to produce to it.
func TestRefusedTopicIsNotCreatedAutomatically(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	led := c.leader()
	kafka := kafkaClient(t, led.addr)
	admin := kadm.NewClient(kafka)
	// use asks a follower for topics as a producer does, and returns the error of each.
	use := func(names ...string) (errs []error) {
		r := kmsg.NewPtrMetadataRequest()
		r.AllowAutoTopicCreation = true
		for _, name := range names {
			r.Topics = append(r.Topics, kmsg.MetadataRequestTopic{Topic: &name})
		}
		response, err := r.RequestWith(t.Context(), kafka.Broker(int(c.followers(led)[0].id)))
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
