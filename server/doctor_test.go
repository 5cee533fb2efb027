package server

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/authority"
	"github.com/zue-log/zue/internal/health"
)

func TestDoctorReportsExpiringCertificates(t *testing.T) {
	t.Parallel()
	soon := time.Now().AddDate(0, 0, 5)
	for _, short := range []string{"cert.pem", "ca.pem", "client-ca.pem", "none"} {
		expiry := func(name string) time.Time {
			if name == short {
				return soon
			}
			return soon.AddDate(1, 0, 0)
		}
		ca, err := authority.New(expiry("ca.pem"))
		require.NoError(t, err)
		clientCA, err := authority.New(expiry("client-ca.pem"))
		require.NoError(t, err)
		own, err := authority.Issue(ca, authority.Request{Node: true, Expires: expiry("cert.pem")})
		require.NoError(t, err)
		dir := t.TempDir()
		file := func(name string, contents []byte) string {
			writeFile(t, filepath.Join(dir, name), string(contents))
			return filepath.Join(dir, name)
		}
		st := startCluster(t, 1, func(o *MemberOptions) {
			o.TLS = TLSOptions{
				CertFile: file("cert.pem", own.Cert), KeyFile: file("key.pem", own.Key),
				CAFile: file("ca.pem", ca.Cert), ClientCAFile: file("client-ca.pem", clientCA.Cert),
			}
		}).nodes[0].Status()
		cluster := health.Cluster{Nodes: []health.Node{{ID: 1, Status: &st}}}
		problems := fmt.Sprint(cluster.Problems())
		if short == "none" {
			require.NotContains(t, problems, "certificate")
			continue
		}
		require.Contains(t, problems, filepath.Join(dir, short))
		require.Equal(t, soon.Unix(), st.Security.FirstExpiry)
	}
}
