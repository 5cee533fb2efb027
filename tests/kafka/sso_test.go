package kafka

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"golang.org/x/oauth2/clientcredentials"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
	"github.com/zue-log/zue/tests/harness/idp"
)

// TestSingleSignOn runs a producer and a consumer of each client through ten lifetimes of their tokens.
func TestSingleSignOn(t *testing.T) {
	t.Parallel()
	const lifetime = 15 * time.Second // librdkafka gets its next token when only a fifth of this is left
	if _, err := os.Stat(confluentPython); err != nil {
		harness.Missing(t, "confluent-kafka is not installed: run install.sh")
	}
	java := &javaProgram{
		name: "sso", classes: []string{"SingleSignOn"},
		artifacts: []string{"org.apache.kafka:kafka-clients:" + apache.New, "org.bitbucket.b_c:jose4j:0.9.6",
			"com.fasterxml.jackson.core:jackson-databind:2.19.0"},
	}
	java.build(t)
	issuer, _ := idp.StartMock(t, lifetime)
	secret := writeFile(t, rand.Text()+rand.Text())
	c := newStoppedCluster(t, 3, "--cluster-secret-file", secret, "--admin-password-file", writeFile(t, root.Pass),
		"--oidc-issuer", issuer, "--oidc-audience", "zue", "--oidc-roles-claim", "groups")
	credentials := clientcredentials.Config{ClientID: "franz-go", ClientSecret: "secret", TokenURL: issuer + "/token"}
	c.auth = []kgo.Opt{kgo.SASL(oauth.Oauth(func(ctx context.Context) (oauth.Auth, error) {
		token, err := credentials.Token(ctx)
		if err != nil {
			return oauth.Auth{}, err
		}
		return oauth.Auth{Token: token.AccessToken}, nil
	}))}
	c.start()
	servers := strings.Join(c.servers, ",")
	r := harness.RunClient(t, nil, "grant", "role:oidc:payments", "team", "payments.*", "--nodes", servers, "--key-file", secret)
	require.Zero(t, r.Code, r.Stderr)

	python := exec.Command("python3", "driver/single_sign_on.py")
	python.Env = append(os.Environ(), "PYTHONPATH="+confluentPython)
	var processes []*harness.Process
	commands := []*exec.Cmd{apache.Java(java.classpath(), "SingleSignOn"), python}
	for i, cmd := range commands {
		topic := fmt.Sprint("payments.", i)
		c.createTopic(topic, 1)
		cmd.Args = append(cmd.Args, servers, credentials.TokenURL, topic, fmt.Sprint(10*lifetime.Seconds()))
		processes = append(processes, harness.Start(t, cmd))
	}

	ctx, cancel := context.WithTimeout(t.Context(), 10*lifetime+timeout)
	defer cancel()
	c.createTopic("payments.go", 1)
	franz := c.newClient(kgo.ConsumeTopics("payments.go"), kgo.ConsumerGroup("payments.go"))
	for began, ticks := time.Now(), time.Tick(200*time.Millisecond); time.Since(began) < 10*lifetime; <-ticks {
		record := &kgo.Record{Topic: "payments.go", Value: []byte(rand.Text())}
		require.NoError(t, franz.ProduceSync(ctx, record).FirstErr())
		fetches := franz.PollFetches(ctx)
		require.NoError(t, fetches.Err())
		require.Equal(t, record.Value, fetches.Records()[0].Value)
		require.NoError(t, franz.CommitUncommittedOffsets(ctx))
	}
	for i, p := range processes {
		select {
		case <-p.Done:
			t.Log(p.Log.String())
			assert.True(t, commands[i].ProcessState.Success(), commands[i].Path)
		case <-ctx.Done():
			t.Fatalf("%s hangs: %s", commands[i].Path, p.Log.String())
		}
	}
	c.killLeader()
	require.NoError(t, franz.ProduceSync(ctx, &kgo.Record{Topic: "payments.go"}).FirstErr())
}
