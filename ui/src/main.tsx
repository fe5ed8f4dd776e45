import { render } from "preact";
import { startSession } from "./api/session";
import { App } from "./shell/App";
import "./styles/index.css";

void startSession();
render(<App />, document.body);
