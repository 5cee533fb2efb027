package progress

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// timedWriter records the time of the first write.
type timedWriter struct {
	bytes.Buffer
	first time.Time
}

func (w *timedWriter) Write(p []byte) (int, error) {
	if w.first.IsZero() {
		w.first = time.Now()
	}
	return w.Buffer.Write(p)
}

// WriteString replaces the method of bytes.Buffer, which does not call Write.
func (w *timedWriter) WriteString(s string) (int, error) { return w.Write([]byte(s)) }

func TestFirstProgressBarHasARate(t *testing.T) {
	for size, want := range map[int64]string{-1: "50 records/s", 1_000_000: "4.8 MiB/s"} {
		synctest.Test(t, func(t *testing.T) {
			var out timedWriter
			started := time.Now()
			stop := draw(&out, "appending", map[int64]string{-1: "records"}[size], size,
				func() int64 { return max(5, size/2) })
			<-time.After(interval * 3 / 2)
			stop()
			require.Equal(t, interval, out.first.Sub(started))
			require.Contains(t, out.String(), want)
		})
	}
}

// An empty file has no bar, and neither has a writer that is no terminal.
func TestNoBar(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		done := func() int64 { return 500 }
		stopEmpty, stopFile := draw(&out, "appending", "records", 0, done), Start(&out, "appending",
			"records", 1000, done)
		<-time.After(2 * interval)
		stopEmpty()
		stopFile()
		require.NotContains(t, out.String(), "appending")
	})
}
