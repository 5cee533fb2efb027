//go:build packaging

package containers

import (
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// awaitOutput runs a command in the container until it succeeds and prints a text.
func (c *container) awaitOutput(t *testing.T, command, want string) {
	t.Helper()
	harness.Eventually(t, command, func() error {
		out, err := c.run(strings.Fields(command)...)
		if err == nil && !strings.Contains(out, want) {
			err = fmt.Errorf("%q does not contain %q", out, want)
		}
		return err
	})
}

// Containers of both sites restart with unchanged settings after a switch, and so does a promoted standby.
func TestComposeStandby(t *testing.T) {
	p := startProject(t, "tools/compose/three/compose.yaml", "tools/compose/standby/compose.yaml")
	recreate := func(name string) {
		require.NoError(t, p.container(name).End(syscall.SIGTERM))
		p.create(name)
	}
	p.container("zue1").awaitOutput(t, "zue-client cluster add 4 zue4:9000 --standby", "standby")
	p.awaitHealth()
	p.container("zue4").awaitOutput(t, "zue-client append localhost 9000 --topic default key before", "")

	p.container("zue4").awaitOutput(t, "zue-client cluster switch 4", "node 4 leads")
	recreate("zue4")
	recreate("zue1")
	p.awaitHealth()
	p.container("zue1").awaitOutput(t, "zue-client cluster switch 1 2 3", "standbys: 4")

	p.awaitHealth()
	for _, name := range []string{"zue1", "zue2", "zue3"} {
		require.Error(t, p.container(name).End(syscall.SIGKILL))
	}
	p.container("zue4").awaitOutput(t, "zue-client cluster promote 4 --yes", "leads the new cluster")
	recreate("zue4")
	p.container("zue4").awaitOutput(t, "zue-server health", "")
	p.container("zue4").awaitOutput(t, "zue-client status", "promoted from cluster")
	p.container("zue4").awaitOutput(t, "zue-client read localhost 9000 0", "before")
}

// A second release runs standbys that the first release's Service does not select, and that pass the liveness probe
// while they are cut off. A promoted pod restarts with unchanged values.
func TestChartStandby(t *testing.T) {
	k := startKubernetes(t)
	dir, _ := newShell(t)
	install := func(release, values string) {
		harness.Command(t, "helm", "upgrade", "--install", release, filepath.Join(dir, "tools/helm/zue"),
			"--set", "admin=admin,topics[0]=orders,minReadySeconds=0,"+values)
	}
	k.use("default")
	install("zue", "replicas=1")
	k.rollOut("zue")
	install("zue", "replicas=1,join=1")
	k.rollOut("zue")
	require.Len(t, k.pods, 1, "the replaced pod must not count as one of the second site")
	install("second", "replicas=3,join=10,existingSecret=zue")
	harness.Eventually(t, "the pods of the second site", func() error {
		_ = k.syncPods() // they are not ready until they are added
		k.syncServices()
		if len(k.pods) < 4 {
			return fmt.Errorf("%d pods are running", len(k.pods))
		}
		return nil
	})
	const key = " --key-file /etc/zue/secret/cluster-secret"
	for i := range 3 {
		add := fmt.Sprintf("zue-client cluster add 1%d second-%[1]d.second-nodes.default.svc.cluster.local:9000", i)
		harness.Eventually(t, add, func() error {
			k.syncServices()
			_, err := k.pod("zue-0").run(strings.Fields(add + " --standby" + key)...)
			return err
		})
	}
	k.rollOut("second")
	k.pod("zue-0").awaitOutput(t, "zue-client doctor"+key, "no problems found on 4 nodes")
	selected := harness.Command(t, "kubectl", "get", "endpointslices", "-l", "kubernetes.io/service-name=zue",
		"-o", "jsonpath={.items[*].endpoints[*].targetRef.name}")
	require.Equal(t, "zue-0", strings.TrimSpace(selected))

	require.Error(t, k.pod("zue-0").End(syscall.SIGKILL))
	var promoted pod
	k.get(k.path("pods/second-0"), &promoted)
	harness.Eventually(t, "a standby that is alive, but not ready", func() error {
		if err := promoted.probe(k.pod("second-0").Address); err == nil || !strings.Contains(err.Error(), "/readyz") {
			return fmt.Errorf("the probes return %v", err)
		}
		return nil
	})
	k.pod("second-0").awaitOutput(t, "zue-client cluster promote 10 --yes --force"+key, "leads the new cluster")
	require.NoError(t, k.pod("second-0").End(syscall.SIGTERM))
	restarted := k.start(k.specOf(&promoted))
	harness.Eventually(t, "the promoted pod", func() error { return promoted.probe(restarted.Address) })
	restarted.awaitOutput(t, "zue-client status"+key, "promoted from cluster")
}
