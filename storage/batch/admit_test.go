package batch

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func framed(t *testing.T, codec Codec, records ...Record) *Framed {
	body, err := AppendCompressed(nil, records, 1, codec)
	require.NoError(t, err)
	return &Framed{Body: body, Checksum: Checksum(body)}
}

func TestAdmitRefusesRecords(t *testing.T) {
	key, headers := []byte{}, []RecordHeader{{Key: []byte("h")}} // a record with headers takes the slow path
	rules := NoRules(1000)
	rules.KeyRequired, rules.Earliest, rules.Latest, rules.MaxListed = true, 10, 20, 3
	_, err := framed(t, CodecNone, Record{Key: key, Timestamp: 10}, Record{Key: key, Timestamp: 20, Headers: headers},
		Record{Key: key, Timestamp: noTimestamp}).Admit(rules)
	require.NoError(t, err)

	_, err = framed(t, CodecNone, Record{Timestamp: 10, Value: []byte("a simple record")}).Admit(rules)
	require.ErrorIs(t, err, ErrNoKey)

	_, err = framed(t, CodecNone, Record{Timestamp: 10, Headers: headers}, Record{Key: key, Timestamp: 15}, Record{Key: key, Timestamp: 9},
		Record{Key: key, Timestamp: 21}, Record{Timestamp: 15}).Admit(rules)
	require.ErrorIs(t, err, ErrTimestamp)
	require.EqualError(t, err,
		"record 2, and 3 more: invalid timestamp 9: message.timestamp.before.max.ms allows none before 10")
	require.Equal(t, []RefusedRecord{{0, true, 0}, {2, false, 9}, {3, false, 21}}, err.(*RecordsError).Records)
}

func TestAdmitRefusesAHeader(t *testing.T) {
	rules := NoRules(1000)
	for _, codec := range []Codec{CodecNone, CodecGzip} {
		for key, want := range map[string]error{"at": ErrHeader, "AT": ErrHeader, "as": nil, "att": nil, "": nil} {
			r := Record{Key: []byte("at"), Headers: []RecordHeader{{Key: []byte("h"), Value: []byte("at")}, {Key: []byte(key)}}}
			rules.ForbiddenHeader = "at"
			_, err := framed(t, codec, Record{}, r).Admit(rules)
			require.ErrorIs(t, err, want, key)
			rules.ForbiddenHeader = ""
			_, err = framed(t, codec, r).Admit(rules)
			require.NoError(t, err, key)
		}
	}
}

func TestAdmitLimitsCompressedRecords(t *testing.T) {
	r := Record{Value: make([]byte, 500)}
	rules := NoRules(1000)
	rules.MaxCompressedRecord = recordSize(&r, 0, 0)
	_, err := framed(t, CodecGzip, r).Admit(rules)
	require.NoError(t, err)
	rules.MaxCompressedRecord--
	_, err = framed(t, CodecGzip, r).Admit(rules)
	require.ErrorIs(t, err, ErrTooLarge)
	_, err = framed(t, CodecNone, r).Admit(rules)
	require.NoError(t, err)
}

func TestAdmitSetsAppendTime(t *testing.T) {
	f, rules := framed(t, CodecZstd, Record{Timestamp: 900, Value: make([]byte, 500)}, Record{Timestamp: 5}), NoRules(1000)
	rules.AppendTime = 77
	latest, err := f.Admit(rules)
	require.NoError(t, err)
	require.EqualValues(t, 77, latest)
	require.Equal(t, Checksum(f.Body), f.Checksum)
	reader, err := Open(f.Body, 0, 1000)
	require.NoError(t, err)
	for range 2 {
		_, stamp, _, err := reader.SkipTime()
		require.NoError(t, err)
		require.EqualValues(t, 77, stamp)
	}
	rules.Lenient = true
	_, err = f.Admit(rules)
	require.ErrorIs(t, err, ErrTimestamp, "only the server sets the type")
}

func TestAdmitCorrectsHeader(t *testing.T) {
	f, rules := framed(t, CodecNone, Record{Timestamp: 9}), NoRules(1000)
	want := Checksum(f.Body)
	appendHeader(f.Body[:0],
		Header{Attributes: 0x148, BaseTimestamp: 9, MaxTimestamp: -1, ProducerID: -2, BaseSequence: 7, Count: 1})
	_, err := f.Admit(rules)
	require.Error(t, err)
	rules.Lenient = true
	_, err = f.Admit(rules)
	require.NoError(t, err)
	require.Equal(t, want, Checksum(f.Body))
}
