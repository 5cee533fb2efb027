package batch

import (
	"encoding/hex"
	"testing"

	"github.com/stretchr/testify/require"
)

func exampleStub() (s Stub, body, encoded []byte) {
	body = Append(nil, []Record{{Value: []byte("value")}}, 1_700_000_000_123)
	s = Stub{
		Bundle:     BundleID{Topic: 1, Generation: 2, Name: [16]byte{0: 0xaa, 15: 0xbb}},
		BundleSize: 1000, Position: 3, Length: uint32(len(body)), Checksum: 0x01020304,
	}
	return s, body, s.AppendTo(nil, body)
}

func TestStub(t *testing.T) {
	s, body, encoded := exampleStub()
	require.Equal(t, "4000"+hex.EncodeToString(body[2:HeaderSize])+
		"00000001"+"0000000000000002"+"aa0000000000000000000000000000bb"+"000003e8"+"00000003"+"00000034"+"01020304",
		hex.EncodeToString(encoded))
	parsed, err := ParseStub(encoded)
	require.NoError(t, err)
	require.Equal(t, s, parsed)
	require.True(t, SameHeader(encoded, body))
	require.Equal(t, len(body), Length(encoded))
	require.False(t, IsStub(body))

	_, err = Open(encoded, 0, 1<<20)
	require.ErrorIs(t, err, ErrStub)
	_, err = Check(encoded, 1<<20)
	require.Error(t, err, "a client must not be able to append a stub")

	s.Position = 999
	_, err = ParseStub(s.AppendTo(nil, body))
	require.ErrorIs(t, err, ErrMalformed)
}

func FuzzStub(f *testing.F) {
	_, _, encoded := exampleStub()
	f.Add(encoded)
	f.Fuzz(func(t *testing.T, encoded []byte) {
		s, err := ParseStub(encoded)
		if err != nil {
			return
		}
		require.Equal(t, encoded, s.AppendTo(nil, encoded))
		require.LessOrEqual(t, uint64(s.Position)+uint64(s.Length), uint64(s.BundleSize))
	})
}
