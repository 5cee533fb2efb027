//go:build upgrade

package compatibility

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// recordTime is the timestamp of most records, in milliseconds. It is long past, because scripts append such records
// too, and servers refuse timestamps in the future.
var recordTime = time.Date(2020, 1, 5, 10, 0, 0, 0, time.UTC).UnixMilli()

// codecs returns all codecs that Zue knows.
func codecs() (all []batch.Codec) {
	for codec := batch.Codec(0); ; codec++ {
		if _, err := batch.ParseCodec(codec.String()); err != nil {
			return all
		}
		all = append(all, codec)
	}
}

// variedRecords returns records with null, empty and other keys, values and headers. They compress well.
func variedRecords(codec batch.Codec) []batch.Record {
	name := []byte(codec.String())
	headers := []batch.RecordHeader{{Key: []byte("codec"), Value: name}, {Key: []byte("null")}}
	timestamp := recordTime + 1000*int64(codec)
	return []batch.Record{
		{Timestamp: timestamp, Key: name, Value: slices.Repeat([]byte("grüße "), 30), Headers: headers},
		{Timestamp: timestamp + 1, Key: nil, Value: []byte{}},
		{Timestamp: timestamp + 2, Key: []byte{}, Value: nil},
	}
}

// withValues returns a record without a key for each value.
func withValues(values ...string) (records []batch.Record) {
	for _, value := range values {
		records = append(records, batch.Record{Timestamp: recordTime, Value: []byte(value)})
	}
	return records
}

// describeFrom describes records that have consecutive offsets.
func describeFrom(offset uint64, records []batch.Record) (described list) {
	for i, r := range records {
		r.Offset = offset + uint64(i)
		described = append(described, describe(r))
	}
	return described
}

// readAll returns a step that reads a partition, and expects these records.
func readAll(topic string, partition int, records ...any) step {
	return step{
		Request:  fmt.Sprintf("GET /v1/topics/%s/records?partition=%d", topic, partition),
		Response: object{"records": append(list{}, records...), "remaining": 0},
	}
}

// appendAt returns a step that appends a record to partition 0, and expects it to get an offset.
func appendAt(topic string, offset int) step {
	return step{
		Request:  "POST /v1/topics/" + topic + "/records",
		Body:     object{"records": list{object{"partition": 0, "key": "later", "value": "from a later version"}}},
		Response: object{"offsets": list{object{"offset": offset}}},
	}
}

func (c *cluster) createTopic(name string, partitions int, settings client.Settings) {
	c.t.Helper()
	require.NoError(c.t, c.admin.CreateTopicsWith(c.t.Context(), partitions, settings, name))
}

func (c *cluster) partition(topic string, index int) *client.Partition {
	c.t.Helper()
	// After a restart of the leader, the client reads from a follower, which may not yet know a partition that was added
	// over HTTP. EndOffset makes that node catch up.
	_, err := c.admin.EndOffset(c.t.Context())
	require.NoError(c.t, err)
	t, err := c.admin.Topic(c.t.Context(), topic)
	require.NoError(c.t, err)
	p, err := t.Partition(index)
	require.NoError(c.t, err)
	return p
}

// append appends a batch of values, and returns what a reader must get.
func (c *cluster) append(topic string, partition int, values ...string) list {
	c.t.Helper()
	return c.appendBatch(topic, partition, batch.CodecNone, withValues(values...))
}

// appendBatch appends a batch, and returns what a reader must get.
func (c *cluster) appendBatch(topic string, partition int, codec batch.Codec, records []batch.Record) list {
	c.t.Helper()
	b, err := client.EncodeBatch(records, codec)
	require.NoError(c.t, err)
	receipt, err := c.partition(topic, partition).AppendBatch(c.t.Context(), b)
	require.NoError(c.t, err)
	return describeFrom(receipt.First, records)
}

// writeRecords writes a batch with each codec, binary data, and a record whose timestamp the server sets. It adds to
// the scripts reads and writes.
func (c *cluster) writeRecords(reads, writes string) {
	c.createTopic("orders", 2, nil)
	var records list
	for _, codec := range codecs() {
		records = append(records, c.appendBatch("orders", 0, codec, variedRecords(codec))...)
	}
	binary := object{"partition": 1, "key_base64": "gA==", "value_base64": "/wA=", "timestamp": nil}
	c.do("POST /v1/topics/orders/records", object{"records": list{binary}})
	c.expect(reads, readAll("orders", 0, records...), readAll("orders", 1, binary), step{
		Request:  "GET /v1/topics/orders/records?partition=0&limit=1&since=2020-01-05T10:00:02Z",
		Response: object{"records": list{object{"offset": 6}}},
	})
	c.expect(writes, appendAt("orders", len(records)))

	c.createTopic("stamped", 1, client.Settings{"message.timestamp.type": "LogAppendTime"})
	stamped := c.append("stamped", 0, "stamped by the server")[0].(object)
	timestamp := field(c.do("GET /v1/topics/stamped/records", nil), "records", 0, "timestamp")
	require.Greater(c.t, timestamp, stamped["timestamp"])
	c.expect(reads, readAll("stamped", 0, with(stamped, object{"timestamp": timestamp})))

	// The id of a topic is computed, and Kafka's clients keep it.
	metadata := step{Request: "Kafka Metadata v12", Body: object{"Topics": list{object{"Topic": "orders"}}}}
	metadata.Response = object{"Topics": list{object{"TopicID": field(c.leader.run(metadata), "Topics", 0, "TopicID")}}}
	c.expect(reads, metadata)
}

// field follows a path of names and indexes through a JSON value.
func field(value any, path ...any) any {
	for _, element := range path {
		if name, ok := element.(string); ok {
			value = value.(object)[name]
		} else {
			value = value.(list)[element.(int)]
		}
	}
	return value
}

// writeSettings gives a topic and a group each setting that Zue has, and sets each kind of quota.
func (c *cluster) writeSettings() {
	c.createTopic("settings", 1, nil)
	for _, path := range []string{"/v1/topics/settings", "/v1/groups/settings/settings"} {
		var expected list
		for i, setting := range c.do("GET "+path, nil)["settings"].(list) {
			name := field(setting, "name").(string)
			// A value of its own shows it if a later version confuses two settings. Where the server refuses the
			// number, the default has to do.
			var value any = strconv.Itoa(1_100_000 + i)
			change := step{Request: "PATCH " + path, Body: object{"settings": object{name: value}}}
			if _, err := c.leader.try(change); err != nil {
				value = field(setting, "value")
				c.do(change.Request, object{"settings": object{name: value}})
			}
			expected = append(expected, object{"name": name, "value": value, "overridden": true})
		}
		c.expect(contents, step{Request: "GET " + path, Response: object{"settings": append(expected, andOthers)}})
	}

	quotas := list{
		object{"user": "shop", "name": api.ProducerByteRate, "value": 1_000_001},
		object{"user": api.DefaultEntity, "client_id": "etl", "name": api.ConsumerByteRate, "value": 1_000_002},
		object{"prefix": "team.", "name": api.StoredBytes, "value": 1_000_003},
		object{"prefix": "team.", "name": api.PartitionCount, "value": 4},
	}
	c.do("POST /v1/quotas", object{"quotas": quotas})
	c.expect(contents, step{Request: "GET /v1/quotas", Response: object{"quotas": append(quotas, andOthers)}})
}

// writeImports imports two topics with gaps in their offsets, and finishes only one of the imports.
func (c *cluster) writeImports() {
	ctx := c.t.Context()
	compacted := client.Settings{"cleanup.policy": "compact"}
	for _, topic := range []string{"imported", "importing"} {
		require.NoError(c.t, c.admin.BeginImport(ctx, topic, "kafka/"+topic, 1, compacted))
		number := c.partition(topic, 0).Number()
		importAt := func(end, offset uint64, body []byte) {
			require.NoError(c.t, c.admin.Import(ctx, wire.ImportBatch{
				Partition: number, EndOffset: end, Offset: offset, Checksum: batch.Checksum(body), Body: body,
			}))
		}
		records := []batch.Record{{Timestamp: recordTime, Key: []byte("key"), Value: []byte("from Kafka")}}
		sparse := batch.Append(nil, records, 0)
		batch.SetLastOffsetDelta(sparse, 2)
		importAt(0, 100, sparse)
		importAt(103, 199, batch.Empty())
		c.expect(contents, readAll(topic, 0, describeFrom(100, records)...))
	}
	require.NoError(c.t, c.admin.FinishImports(ctx, map[string]uint32{"imported": c.partition("imported", 0).Number()}))
	c.expect(contents, step{
		Request: "GET /v1/partitions?names=imported,importing&usage=true",
		Response: object{"topics": list{
			object{"source": "kafka/imported"},
			object{"source": "kafka/importing", "importing": true},
		}},
	})
	c.expect(changes, appendAt("imported", 200))
}

// writeTiered writes a topic with a live and an expired object in the bucket, and a record that is still local.
func (c *cluster) writeTiered() {
	c.createTopic("archive", 1, client.Settings{
		"remote.storage.enable": "true", "local.retention.ms": "1", "segment.ms": "1",
	})
	c.append("archive", 0, "in an expired object")
	c.awaitErased("in an expired object")
	records := c.append("archive", 0, "in the bucket", "also in the bucket")
	records = append(records, c.appendBatch("archive", 0, batch.CodecZstd, variedRecords(batch.CodecZstd))...)
	records = append(records, c.append("archive", 0, "last in the bucket")...)
	// Objects are written in order, so this also shows that the compressed batch has left the disks.
	c.awaitErased("in the bucket")
	c.do("POST /v1/topics/archive/trim", object{"partition": 0, "before": 1})
	c.do("PATCH /v1/topics/archive", object{"settings": object{"local.retention.ms": forever}})
	records = append(records, c.append("archive", 0, "on the disks")...)
	c.expect(contents, readAll("archive", 0, records...))
	c.expect(earlierPoint, readAll("archive", 0, records...))
	c.expect(changes, appendAt("archive", 1+len(records)))
}

// writeDirect writes a direct topic with a record in a bundle, and one in the log.
func (c *cluster) writeDirect() {
	c.createTopic("clicks", 1, client.Settings{"storage": "direct"})
	c.leader.run(c.produce(c.newProducer(nil), "clicks", 0, 0, 0, "in a bundle"))
	records := append(describeFrom(0, withValues("in a bundle")), c.append("clicks", 0, "beside a stub")...)
	c.expect(contents, readAll("clicks", 0, records...))
	c.expect(earlierPoint, readAll("clicks", 0, records...))
	c.expect(changes, appendAt("clicks", len(records)))
}

// writeCompacted makes the cleaners remove a record from a batch, and a batch from an entry.
func (c *cluster) writeCompacted() {
	c.createTopic("prices", 1, client.Settings{
		"cleanup.policy": "compact", "max.compaction.lag.ms": "1", "segment.ms": "1", "delete.retention.ms": forever,
	})
	price := func(key string, value []byte) batch.Record {
		return batch.Record{Timestamp: recordTime, Key: []byte(key), Value: value}
	}
	c.createTopic("audited", 1, nil)
	c.do("POST /v1/append", object{"appends": list{
		object{"topic": "prices", "records": list{object{"key": "tea", "value": "an overwritten price"}}},
		object{"topic": "audited", "records": list{object{"value": "shares an entry"}}},
	}})
	first := c.appendBatch("prices", 0, batch.CodecNone,
		[]batch.Record{price("milk", []byte("an overwritten price")), price("rice", []byte("3"))})
	second := c.appendBatch("prices", 0, batch.CodecNone, []batch.Record{price("milk", []byte("2")), price("tea", nil)})
	c.awaitErased("an overwritten price")

	latest := slices.Concat(first[1:], second)
	c.expect(nodeContents, readAll("prices", 0, latest...))
	// A restore from the bucket also has the overwritten values, until the new cluster has compacted the topic.
	c.expect(contents, readAll("prices", 0, append(latest, andOthers)...))
	c.expect(contents, readAll("audited", 0, object{"offset": 0, "value": "shares an entry"}))
}
