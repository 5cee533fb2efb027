//go:build console

package page

import (
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

// brokenWords is a script for the short words in the page's tables that are spread over two lines.
const brokenWords = `[...document.querySelectorAll("main td")].flatMap((cell) => {
	const texts = document.createTreeWalker(cell, NodeFilter.SHOW_TEXT);
	const broken = [];
	while (texts.nextNode()) {
		for (const { 0: word, index } of texts.currentNode.data.matchAll(/(?<!\S)\w{2,12}(?!\S)/g)) {
			const range = new Range();
			range.setStart(texts.currentNode, index);
			range.setEnd(texts.currentNode, index + word.length);
			if (new Set([...range.getClientRects()].map((r) => r.top)).size > 1) broken.push(word);
		}
	}
	return broken;
})`

func TestLongNames(t *testing.T) {
	long := func(prefix string, length int) string {
		return (prefix + strings.Repeat(".payments_settlement_europe", 10))[:length]
	}
	topic, group, user := long("topic", 200), long("group", 150), long("user", 60)
	c := startCluster(t, zuetest.Topic(topic, 2), zuetest.User(user, password, api.ACL{Permission: api.PermissionRead, Pattern: topic}))
	c.register(topic+"-value", api.Avro, orderSchema)
	c.produce(&kgo.Record{Topic: topic, Key: []byte(long("key", 100)), Value: []byte(long("value", 200))})
	c.commit(group, topic, 0)
	member := newKafkaClient(t, c.Addrs(), kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit(),
		kgo.ClientID(long("client", 80)), kgo.TransactionalID(long("transaction", 100)))
	require.NoError(t, member.PollFetches(t.Context()).Err())
	require.NoError(t, member.BeginTransaction())
	require.NoError(t, member.ProduceSync(t.Context(), &kgo.Record{Topic: topic, Partition: 1}).FirstErr())

	b := c.browse("root")
	for _, page := range append(pages(topic, group),
		consolePage{"named-user", "users/" + user, []string{"#acls tbody"}},
		consolePage{"subject", "subjects/" + topic + "-value", []string{"#schema pre"}},
	) {
		b.visit("long-", page)
		for _, width := range []int64{820, 1280} {
			b.do(chromedp.EmulateViewport(width, 900))
			assert.Empty(t, b.clippedTexts("html, section"), "%s at %d pixels", page.name, width)
			assert.Empty(t, evaluate[[]string](b, brokenWords), "%s at %d pixels", page.name, width)
		}
	}
}
