package layout

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
)

// The expected size limits the buffer, but never the result of a read, because another process may have appended to the
// file.
func TestSourceReadsBeyondExpectedSize(t *testing.T) {
	const readBytes = 1000
	file := bytes.Repeat([]byte("0123456"), walkChunk/2)
	end := int64(len(file))
	for _, expected := range []int64{0, 100, Block, end, 2 * end} {
		var s Source
		s.Reset(bytes.NewReader(file), expected)
		for pos := int64(0); pos < end; pos += readBytes {
			got, err := s.Read(pos, readBytes)
			require.NoError(t, err)
			require.Equal(t, file[pos:min(pos+readBytes, end)], got, "expected size %d, position %d", expected, pos)
		}
		require.LessOrEqual(t, int64(cap(s.buf)), max(readBytes, expected))
		require.LessOrEqual(t, cap(s.buf), walkChunk)
	}
}
