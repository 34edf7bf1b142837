"""The shop's pages, and the dashboard behind the staff login."""

import secrets

from flask import (
    Blueprint,
    Flask,
    abort,
    current_app,
    redirect,
    render_template,
    request,
    session,
    url_for,
)
from flask.typing import ResponseReturnValue
from models import Order, Product, Session, create_database
from sqlalchemy import select
from tasks import broker, fulfil, outbox, send_confirmation

from embedq.contrib.flask import dashboard, init_app

MAX_QUANTITY = 100

pages = Blueprint("pages", __name__, cli_group=None)


def create_app() -> Flask:
    """Create the application. Each worker process of the invoice job calls this too."""
    app = Flask(__name__)
    app.config.from_prefixed_env("SHOP", loads=str)
    for name in ("SECRET_KEY", "STAFF_PASSWORD"):
        if not app.config.get(name):
            raise RuntimeError(f"SHOP_{name} is not set; export it with a secret value")
    app.register_blueprint(pages)
    app.register_blueprint(dashboard(broker, auth=require_staff), url_prefix="/queues")
    init_app(app, broker)
    return app


def require_staff() -> ResponseReturnValue | bool:
    """Admit staff to the dashboard, and redirect other users to the login page."""
    return session.get("staff") or redirect(url_for("pages.login"))


@pages.cli.command("init-db")
def init_db() -> None:
    """Create the shop's tables and the outbox."""
    create_database()
    outbox.create_table()


@pages.get("/")
def index() -> str:
    """Show the order form."""
    with Session() as db:
        return render_template("index.html", products=db.scalars(select(Product)).all())


@pages.post("/orders")
def place_order() -> ResponseReturnValue:
    """Store an order and its two jobs in one transaction."""
    email, quantity = request.form["email"], request.form.get("quantity", 0, type=int)
    if "@" not in email or not 1 <= quantity <= MAX_QUANTITY:
        abort(400, f"Enter an email address and a quantity from 1 to {MAX_QUANTITY}.")
    with Session.begin() as db:
        product = db.get(Product, request.form["product"], with_for_update=True)
        if product is None:
            abort(404, "Unknown product.")
        order = Order(
            email=email, product=product, quantity=quantity, total=product.price * quantity
        )
        db.add(order)
        db.flush()  # assigns the number
        order.job_id = fulfil.using(transaction=db).enqueue(order=order.number).id
        send_confirmation.using(transaction=db).enqueue(order=order.number, to=email)
        product.stock -= quantity
        if product.stock < 0:  # rolls back the order and both jobs
            abort(409, "There is not enough stock. Order a smaller quantity.")
    return redirect(url_for(".show_order", number=order.number), 303)


@pages.get("/orders/<int:number>")
def show_order(number: int) -> str:
    """Show the status of an order."""
    with Session() as db:
        return render_template("order.html", order=db.get(Order, number) or abort(404))


@pages.route("/login", methods=["GET", "POST"])
def login() -> ResponseReturnValue:
    """Sign a staff member in."""
    if request.method == "GET":
        return render_template("login.html")
    expected = current_app.config["STAFF_PASSWORD"]
    if not secrets.compare_digest(request.form["password"].encode(), expected.encode()):
        return render_template("login.html", failed=True), 403
    session["staff"] = True
    return redirect(url_for("embedq.dashboard"), 303)
