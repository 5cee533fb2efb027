package web

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestValidTraceparent(t *testing.T) {
	const trace, parent = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
	const fields = "-" + trace + "-" + parent + "-01"
	require.Equal(t, "00"+fields, validTraceparent("00"+fields))
	require.Equal(t, "01"+fields, validTraceparent("01"+fields+"-<later>"))
	for _, invalid := range []string{
		"", "<b>", "ff" + fields, "00" + fields + "-more", "01" + fields + "0", strings.ToUpper("00" + fields),
		strings.Replace("00"+fields, trace, strings.Repeat("0", 32), 1),
		strings.Replace("00"+fields, parent, strings.Repeat("0", 16), 1),
	} {
		require.Empty(t, validTraceparent(invalid), invalid)
	}
}
