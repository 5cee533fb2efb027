package main

import (
	"context"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/zuetest"
)

// A released job comes again until it succeeds or reaches the limit. Accepted and rejected jobs do not come again.
func TestFailedJobIsDeliveredAgain(t *testing.T) {
	var mu sync.Mutex
	calls := map[string]int{}
	site := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		path := r.URL.Path
		calls[path]++
		switch {
		case path == "/missing":
			w.WriteHeader(http.StatusNotFound)
		case path == "/down", path == "/flaky" && calls[path] < 3:
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer site.Close()

	node := zuetest.Start(t, zuetest.Topic("jobs", 1), zuetest.Topic("dead", 1)).Addrs()[0]
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	var worker sync.WaitGroup
	defer worker.Wait()
	defer cancel()
	kafka, err := kgo.NewClient(kgo.SeedBrokers(node), kgo.DefaultProduceTopic("jobs"), kgo.ConsumeTopics("dead"))
	require.NoError(t, err)
	defer kafka.Close()
	settings := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "callers",
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
			{Name: "share.auto.offset.reset", Value: new("earliest")},
			{Name: "errors.deadletterqueue.topic.name", Value: new("dead")},
		},
	}}}
	response, err := settings.RequestWith(ctx, kafka)
	require.NoError(t, err)
	require.Zero(t, response.Resources[0].ErrorCode)
	for _, path := range []string{"/fine", "/flaky", "/missing", "/down"} {
		require.NoError(t, kafka.ProduceSync(ctx, kgo.StringRecord(site.URL+path)).FirstErr())
	}

	worker.Go(func() { assert.ErrorIs(t, run(ctx, node), context.Canceled) })
	for deadLetters := 0; deadLetters < 2; { // of /missing and /down
		dead := kafka.PollFetches(ctx)
		require.NoError(t, dead.Err())
		deadLetters += dead.NumRecords()
	}
	want := map[string]int{"/fine": 1, "/flaky": 3, "/missing": 1, "/down": 5}
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		mu.Lock()
		defer mu.Unlock()
		assert.Equal(t, want, calls)
	}, time.Minute, 10*time.Millisecond)
}
