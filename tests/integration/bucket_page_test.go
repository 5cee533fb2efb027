package integration

import (
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// varying matches what differs between two runs: numbers, times, ids, the widths of columns, and the plural of archived
// segments.
var varying = regexp.MustCompile(`(\S*\d\S*|\s|archived segments?)+`)

func TestBucketPage(t *testing.T) {
	t.Parallel()
	sh := runBucketPage(t, "docs/guides/continuous-backup.md")
	require.Regexp(t, `orders +1 +100\n`, sh.run(0, "zue-server verify rescued"))
}

func TestTieringPage(t *testing.T) {
	t.Parallel()
	runBucketPage(t, "docs/guides/tiered-storage.md")
}

func TestBucketMistakesPage(t *testing.T) {
	t.Parallel()
	runUntilShown(t, "docs/guides/bucket-mistakes.md")
}

func TestDisasterRecoveryDrill(t *testing.T) {
	t.Parallel()
	sh, port := runUntilShown(t, "docs/guides/disaster-recovery.md")
	require.Equal(t, sh.run(0, "seq 101"), sh.run(0, fmt.Sprint("zue-client consume orders --nodes 127.0.0.1:", port)))
	require.NoFileExists(t, sh.dir+"/first/superseded")
}

func TestStandbyPage(t *testing.T) {
	t.Parallel()
	sh, port := runUntilShown(t, "docs/guides/standby.md")
	require.Equal(t, sh.run(0, "seq 103"), sh.run(0, fmt.Sprint("zue-client consume orders --nodes 127.0.0.1:", port+1)))
}

// runBucketPage runs the commands of a page that restores a topic to a second server.
func runBucketPage(t *testing.T, path string) shell {
	sh, port := runUntilShown(t, path)
	require.Equal(t, sh.run(0, "seq 100"),
		sh.run(0, fmt.Sprint("zue-client consume orders --nodes 127.0.0.1:", port+1)))
	return sh
}

// runUntilShown runs the commands of a page, and repeats each one until the upload lets it print what the page shows.
// "kill %2" stops the second server of the page. An output that begins with "zue-" is an error. It returns the first port.
func runUntilShown(t *testing.T, path string) (shell, int) {
	sh, port := newShell(t), harness.FreePorts(t, 2)[0]
	sh.env = []string{fmt.Sprint("ZUE_NODES=127.0.0.1:", port)}
	page := strings.NewReplacer("9001", fmt.Sprint(port), "9002", fmt.Sprint(port+1), "/home/me", sh.dir, "$PWD", sh.dir).Replace(document(t, path))
	var servers []*harness.Process
	for _, block := range strings.Split(page, "```console")[1:] {
		block, _, _ = strings.Cut(block, "\n```")
		for _, step := range strings.Split(block, "\n$ ")[1:] {
			command, want, _ := strings.Cut(step, "\n")
			if command, background := strings.CutSuffix(command, " &"); background {
				servers = append(servers, sh.start(command, "listening"))
				continue
			}
			if job, isKill := strings.CutPrefix(command, "kill %"); isKill {
				require.NoError(t, servers[job[0]-'1'].End(syscall.SIGTERM))
				continue
			}
			harness.Eventually(t, command, func() error {
				out, err := sh.command(command).CombinedOutput()
				matches := varying.ReplaceAllString(string(out)+"\n", " ") == varying.ReplaceAllString(want+"\n", " ")
				if !matches || (err != nil) != strings.HasPrefix(want, "zue-") {
					return fmt.Errorf("it prints %q (%v)", out, err)
				}
				return nil
			})
		}
	}
	return sh, port
}
