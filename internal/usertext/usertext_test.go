package usertext

import (
	"bytes"
	"io"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A program may write one short line, and then nothing for hours.
func TestShortFirstLineDoesNotWait(t *testing.T) {
	for _, line := range []string{"\n", "1\n"} {
		got, err := io.ReadAll(NewReader(io.MultiReader(strings.NewReader(line), iotest.ErrReader(io.ErrNoProgress))))
		assert.ErrorIs(t, err, io.ErrNoProgress)
		assert.Equal(t, line, string(got))
	}
}

func TestSecrets(t *testing.T) {
	for file, want := range map[string]string{
		"one\ntwo\n":       "",
		"\ufeffone\r\ntwo": "\ufeffone",
		"\xff\xfe \x00 \x00 \x00\n\x00o\x00n\x00e\x00\n\x00t\x00w\x00o\x00": "",
		"\ufeff\r\none\r\ntwo":                         "", // a mark alone is no secret
		"\xff\xfeo\x00n\x00e\x00\n\x00t\x00w\x00o\x00": "\xff\xfeo\x00n\x00e\x00",
	} {
		all, marked := Secrets([]byte(file))
		assert.Equal(t, []string{"one", "two"}, all, "%q", file)
		assert.Equal(t, want, marked, "%q", file)
	}
}

// FuzzDecode checks that the result does not depend on how the input arrives, and that only a mark changes bytes.
func FuzzDecode(f *testing.F) {
	for _, text := range []string{"", "a\r\n\xf6", "\ufeff\ufeffa", "\xff\xfe\n\x00\n\x01", "\xfe\xff\x00\n\xd8\x3d\xde\x00"} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		streamed, err := io.ReadAll(NewReader(iotest.OneByteReader(bytes.NewReader(data))))
		require.NoError(t, err)
		require.Equal(t, string(Decode(data)), string(streamed))
		if len(data) > 0 && data[0] < 0xef {
			require.Equal(t, data, streamed)
		}
	})
}
