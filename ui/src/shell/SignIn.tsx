// The sign-in page: the server's OIDC providers, or a token.

import { useState } from "preact/hooks";
import { setCredentials } from "../api/credentials";
import { beginSignIn, type Provider, type Unreachable } from "../api/oidc";
import { request } from "../api/client";
import { usePolled } from "../api/poll";
import { Problem } from "../widgets/Problem";

export function SignIn({ why }: { why?: string }) {
  const providers = usePolled("providers", 10, (signal) =>
    request<(Provider | Unreachable)[]>("/ui/oidc/providers", { token: "", signal }),
  );
  const [token, setToken] = useState("");
  const [error, setError] = useState<Error>();
  const submit = (event: Event) => {
    event.preventDefault();
    const isToken = /^[!-~]+$/.test(token.trim());
    setError(isToken ? undefined : new Error("A token is one word of ASCII characters."));
    try {
      if (isToken) setCredentials({ token: token.trim() });
    } catch (thrown) {
      setError(thrown as Error);
    }
  };
  return (
    <main class="sign-in">
      <h1>
        <img src="icon.svg" alt="" width={32} height={32} /> Sign in to Caravel
      </h1>
      <Problem error={error ?? (why ? new Error(why) : undefined)} />
      {providers.data?.map((it) =>
        "authorizationEndpoint" in it ? (
          <button key={it.issuer} class="primary" onClick={() => void beginSignIn(it).catch(setError)}>
            Sign in with {it.issuer.replace("https://", "")}
          </button>
        ) : (
          <p key={it.issuer} class="problem" role="status">
            The server cannot reach the provider {it.issuer}. It keeps trying, and logs the reason.
          </p>
        ),
      )}
      <form onSubmit={submit}>
        <label>
          Bearer token
          <input
            type="password"
            required
            autocomplete="off"
            value={token}
            onInput={(event) => setToken(event.currentTarget.value)}
          />
        </label>
        <button>Sign in with the token</button>
      </form>
      <p class="muted">
        With a kubeconfig, run <code>caravel ui</code> and open its link. A service account's token comes from{" "}
        <code>kubectl create token NAME</code>.
      </p>
    </main>
  );
}
