package kafka

import (
	"context"
	"crypto/tls"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/tests/harness"
)

// TestImportWithAuthentication imports over TLS, as a user with only the permissions of
// docs/guides/migrate-from-kafka.md. The ACLs that arrive allow no more than before.
func TestImportWithAuthentication(t *testing.T) {
	dir := t.TempDir()
	key, certificate := filepath.Join(dir, "key.pem"), filepath.Join(dir, "certificate.pem")
	harness.Command(t, "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=kafka", "-addext", "subjectAltName=IP:127.0.0.1",
		"-keyout", key, "-out", certificate)
	keyText, keyErr := os.ReadFile(key)
	certificateText, err := os.ReadFile(certificate)
	require.NoError(t, errors.Join(keyErr, err))
	admin := []kgo.Opt{
		kgo.DialTLSConfig(&tls.Config{InsecureSkipVerify: true}),
		kgo.SASL(plain.Auth{User: "admin", Pass: "secret"}.AsMechanism()),
	}
	m := newMove(t, newClusterWithUsers(t), admin,
		"listener.security.protocol.map=CLIENT:SASL_SSL,CONTROLLER:PLAINTEXT", "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512",
		"ssl.keystore.type=PEM", "ssl.keystore.location="+writeFile(t, string(keyText)+string(certificateText)),
		"ssl.truststore.type=PEM", "ssl.truststore.location="+certificate, "sasl.mechanism.inter.broker.protocol=PLAIN",
		`listener.name.client.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required username="admin" password="secret" user_admin="secret";`,
		"listener.name.client.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;",
		"authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer", "super.users=User:admin;User:ANONYMOUS",
		"--add-scram=SCRAM-SHA-512=[name=mover,password=moving]")
	for _, topic := range []string{"orders", "salaries"} {
		m.create(topic, 1)
		m.source.send(m.source.producer(), topic, 0, 10)
	}
	var offsets kadm.Offsets
	offsets.AddOffset("orders", 0, 4, -1)
	require.NoError(t, m.source.admin.CommitAllOffsets(oneCall(t), "shop", offsets))
	_, err = m.source.admin.AlterShareGroupOffsets(oneCall(t), "workers", offsets)
	require.NoError(t, err)
	all := func(b *kadm.ACLBuilder) *kadm.ACLBuilder { return b.ResourcePatternType(kadm.ACLPatternLiteral) }
	for _, acl := range []*kadm.ACLBuilder{
		all(kadm.NewACLs()).Allow("User:mover").Topics("*").Operations(kadm.OpRead, kadm.OpDescribeConfigs),
		all(kadm.NewACLs()).Allow("User:mover").Groups("*").Clusters().Operations(kadm.OpDescribe),
		all(kadm.NewACLs()).Allow("User:shop").Topics("orders").Operations(kadm.OpRead),
		all(kadm.NewACLs()).Allow("User:shop").AllowHosts("10.0.0.1").Topics("salaries").Operations(kadm.OpRead),
		all(kadm.NewACLs()).Allow("User:shop").Topics("*").Operations(kadm.OpWrite),
		all(kadm.NewACLs()).Deny("User:shop").Topics("salaries").Operations(kadm.OpWrite),
		all(kadm.NewACLs()).Allow("User:shop").AllowHosts("::ffff:127.0.0.1").Topics("salaries").Operations(kadm.OpRead),
		all(kadm.NewACLs()).Allow("User:*").AllowHosts("127.0.0.0/8").Groups("shop").Operations(kadm.OpRead),
	} {
		_, err := m.source.admin.CreateACLs(oneCall(t), acl)
		require.NoError(t, err)
	}

	m.flags = []string{
		"--user", root.User, "--password-file", writeFile(t, root.Pass), "--from-user", "mover", "--from-mechanism", "scram-sha-512",
	}
	m.fails("connect to the source.*certificate", "plan", "--from-tls", "--from-password-file", writeFile(t, "moving"))
	m.fails("connect to the source.*SASL_AUTHENTICATION_FAILED", "plan", "--from-tls-ca", certificate,
		"--from-password-file", writeFile(t, "wrong"))
	m.flags = append(m.flags, "--from-tls-ca", certificate, "--from-password-file", writeFile(t, "moving"))
	plan := m.succeeds("plan")
	for _, line := range []string{
		"the offsets of 2 groups, and 9 ACLs", `the password of user "mover"`, "its host matches no client",
	} {
		require.Contains(t, plan, line)
	}
	// Of the ACLs on salaries, the one that denies remains.
	require.Contains(t, m.succeeds("plan", "--topics", "orders"), "and 8 ACLs")
	// The source's wildcards must not open the topics of a team that already uses Zue.
	_, err = m.zue.admin.CreateTopic(oneCall(t), 1, -1, nil, "theirs")
	require.NoError(t, err)
	require.Regexp(t, `User:shop from \* to WRITE LITERAL TOPIC "\*": .*"theirs"`, m.succeeds("plan"))
	_, err = m.zue.admin.DeleteTopic(oneCall(t), "theirs")
	require.NoError(t, err)
	m.succeeds("run")
	require.Contains(t, m.succeeds("finish", "--quiet-for", "1ms"), "the offsets of 2 groups, and 9 ACLs")
	m.requireEqual("orders", "salaries")
	queues, err := m.zue.admin.DescribeShareGroupOffsets(oneCall(t), "workers")
	require.NoError(t, err)
	require.EqualValues(t, 4, queues["workers"].Offsets.Sorted()[0].StartOffset)

	added := harness.RunClient(t, strings.NewReader("buying books"),
		append([]string{"user", "add", "shop", "--nodes", m.zue.servers[0]}, m.flags[:4]...)...)
	require.Zero(t, added.Code, added.Stderr)
	shopUser := scram.Auth{User: "shop", Pass: "buying books"}
	m.zue.awaitUser(shopUser)
	shop := &cluster{t: t, servers: m.zue.servers, auth: []kgo.Opt{kgo.SASL(shopUser.AsSha256Mechanism())}}
	require.Len(t, shop.contents("orders")[0], 10)
	asShop := kadm.NewClient(shop.newClient())
	require.NoError(t, asShop.CommitAllOffsets(oneCall(t), "shop", offsets))
	require.ErrorIs(t, asShop.CommitAllOffsets(oneCall(t), "other", offsets), kerr.GroupAuthorizationFailed)
	reader := shop.newClient(kgo.ConsumeTopics("salaries"))
	require.ErrorIs(t, reader.PollFetches(oneCall(t)).Err(), kerr.TopicAuthorizationFailed)
	reader.Close()
	shop.eventually("a refusal", func(ctx context.Context) error {
		err := shop.newClient(kgo.DisableIdempotentWrite()).ProduceSync(ctx, &kgo.Record{Topic: "salaries"}).FirstErr()
		require.Error(t, err)
		if errors.Is(err, kerr.TopicAuthorizationFailed) {
			return nil
		}
		return err
	})
}
